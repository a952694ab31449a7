"""The exact mean of a sparse gradient, summed along one tree. Messages differ in length, so a count precedes each."""

from collections.abc import Sequence

import torch
from torch import Tensor

from decentral.runtime.trees.lanes import RunStages
from decentral.topology.trees.hops import Stage


def average_sparse_(
    gradient: Tensor, parent: int | None, children: Sequence[int], ranks: int, device: torch.device, run: RunStages
) -> None:
    """Replace a sparse COO gradient by the mean of all ranks, the root's sum of which all get unchanged.

    Args:
        parent, children: this rank's neighbors in a tree of all ranks.
        device: from which messages are sent.
    """
    total = (gradient.to(device) / ranks).coalesce()
    for child in children:
        total = (total + _receive(total, child, run)).coalesce()
    if parent is not None:
        _send(total, [parent], run)
        total = _receive(total, parent, run)
    _send(total, children, run)
    gradient.copy_(total)


def _send(tensor: Tensor, receivers: Sequence[int], run: RunStages) -> None:
    count = torch.tensor([len(tensor.values())], device=tensor.device)
    for parts in ([count], [tensor.indices(), tensor.values()]):
        messages = [part.contiguous().view(-1) for part in parts if part.numel()]
        run([Stage(_do_nothing, sends=[(rank, message) for rank in receivers for message in messages])])


def _receive(like: Tensor, sender: int, run: RunStages) -> Tensor:
    count = like.indices().new_empty(1)
    run([Stage(_do_nothing, receives=[(sender, count)])])
    indices = like.indices().new_empty((like.sparse_dim(), int(count)))
    values = like.values().new_empty((int(count), *like.values().shape[1:]))
    run([Stage(_do_nothing, receives=[(sender, part.view(-1)) for part in (indices, values) if part.numel()])])
    return torch.sparse_coo_tensor(indices, values, like.shape, is_coalesced=True, check_invariants=True)


def _do_nothing() -> None:
    """Stand for the computation of a stage that has none."""
