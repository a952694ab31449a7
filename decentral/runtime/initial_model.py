"""Give all nodes node 0's model at the start of a run, as DistributedDataParallel does."""

from collections.abc import Collection, Sequence
from hashlib import sha256
from math import ceil

import torch
from torch import Tensor, nn

from decentral.runtime import pieces
from decentral.runtime.bitwise_equality import to_bytes
from decentral.runtime.drivers.driver import Driver
from decentral.runtime.shards import get_shard
from decentral.runtime.transport.groups.node_ranks import NodeRanks

_Copies = tuple[Tensor, ...]
"""The same parameter or buffer, or the same rows of it, in each of this process's copies of the model."""


@torch.no_grad()
def broadcast_initial_model(
    driver: Driver, *modules: nn.Module, patience_s: float = 0.0, ignored: Collection[str] = ()
) -> None:
    """Overwrite all parameters and buffers with those of node 0; all nodes call this together.

    Tensors that are equal on all nodes already, such as pretrained weights or weights from a common seed, are not sent.

    Args:
        modules: copies of one model, with the same shapes and dtypes on all nodes.
        patience_s: extra time to wait for the other nodes, compared with a round.
        ignored: names of the parameters and buffers that keep their values, and whose shapes may differ by node.

    Raises:
        LostNeighborError: a node timed out.
    """
    tensors = list(zip(*(_list_tensors(module, ignored) for module in modules), strict=True))
    if tensors and not driver.is_evicted:
        tensors = _select_different(driver, tensors, patience_s)
    broadcast_copies(driver, tensors, patience_s)


@torch.no_grad()
def broadcast_copies(driver: Driver, tensors: Sequence[_Copies], patience_s: float = 0.0) -> None:
    """Overwrite all copies of each tensor with node 0's first copy, in few messages; all nodes call this together."""
    total_bytes = sum(copies[0].nbytes for copies in tensors)
    max_bytes = pieces.PIECE_BYTES if total_bytes > pieces.LARGE_BYTES else total_bytes
    bundle: list[_Copies] = []  # what the next message will carry
    for copies in tensors:
        for rows in zip(*(_split_rows(tensor, max_bytes) for tensor in copies), strict=True):
            bundle_bytes = sum(bundled[0].nbytes for bundled in bundle)
            if bundle_bytes + rows[0].nbytes > max_bytes:
                _broadcast_bundle(driver, bundle, patience_s)
                bundle = []
            bundle.append(rows)
    _broadcast_bundle(driver, bundle, patience_s)


@torch.no_grad()
def broadcast_within_node(ranks: NodeRanks, module: nn.Module, ignored: Collection[str] = ()) -> None:
    """Overwrite all parameters and buffers with those of the node's first rank; all its ranks call this together.

    Args:
        ignored: names of the parameters and buffers that keep their values.
    """
    ranks.agree("the broadcast of the initial model")
    for tensor in _list_tensors(module, ignored):
        ranks.broadcast_(tensor)


def _select_different(driver: Driver, tensors: list[_Copies], patience_s: float) -> list[_Copies]:
    """Return the tensors that are not the same on all nodes, judged by the digest of the first copy."""
    own_digests = [_digest(copies[0]) for copies in tensors]
    digests_by_node = driver.gather(dict.fromkeys(driver.hosted_nodes, own_digests), patience_s)
    digests_by_tensor = zip(*digests_by_node, strict=True)
    return [copies for copies, digests in zip(tensors, digests_by_tensor, strict=True) if len(set(digests)) > 1]


def _digest(tensor: Tensor) -> float:
    """Return 48 bits of the tensor's hash, as a float: `Driver.gather` carries floats, which hold that many exactly."""
    digest = sha256()
    for rows in _split_rows(tensor, pieces.PIECE_BYTES):
        digest.update(to_bytes(rows).numpy().data)
    return float(int.from_bytes(digest.digest()[:6]))


def _split_rows(tensor: Tensor, max_bytes: int) -> tuple[Tensor, ...]:
    """Split a tensor along its first dimension into views of about `max_bytes` at most. A row is never split."""
    if tensor.dim() == 0:
        return (tensor,)
    return tensor.chunk(ceil(tensor.nbytes / max_bytes))


def _broadcast_bundle(driver: Driver, bundle: list[_Copies], patience_s: float) -> None:
    """Broadcast node 0's first copy of each tensor in one message, and write what arrives to all copies."""
    if not bundle:
        return
    packed = torch.cat([copies[0].contiguous().reshape(-1).view(torch.uint8) for copies in bundle])
    driver.broadcast(packed, patience_s)
    for copies, part in zip(bundle, packed.split_with_sizes([copies[0].nbytes for copies in bundle]), strict=True):
        for tensor in copies:
            # A clone, since view(dtype) refuses parts that begin at an unaligned offset.
            tensor.copy_(part.clone().view(tensor.dtype).view(tensor.shape))


def _list_tensors(module: nn.Module, ignored: Collection[str]) -> list[Tensor]:
    """Return the parameters and buffers whose names are not ignored, or this rank's parts of them."""
    named = (*module.named_parameters(), *module.named_buffers())
    parts = [get_shard(tensor).detach() for name, tensor in named if name not in ignored]
    return [part for part in parts if part.numel()]
