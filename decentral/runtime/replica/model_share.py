"""One rank's share of a model of which several ranks of a node have copies.

The ranks hold the same plain model, or the same shards under HSDP (FSDP with replicas). Each rank exchanges only its
share, a slice of the flat vector, with the other nodes, and gets the other slices from the other ranks of its node.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from decentral.runtime.multirank.share import Share
from decentral.runtime.replica.flat_model import FlatModel
from decentral.runtime.transport.groups.node_ranks import NodeRanks


class ModelShare(FlatModel):
    """A `FlatModel` whose `x`, `layout` and all vectors that it takes or returns cover only this rank's share.

    The user's optimizer still steps the whole model. `point_at` changes only this rank's copy of the model, and the
    other ranks get the change in the next `point_together_at`. All ranks that have copies must call
    `point_together_at`, `use_vector` and `step_with` together. See `FlatModel` for what each method does.

    Args:
        whole: this rank's copy of the whole model.
        ranks: the ranks that have copies, this rank included.
    """

    def __init__(self, whole: FlatModel, ranks: NodeRanks) -> None:
        self._whole = whole
        self.share = Share(ranks, whole.layout)
        self.x = whole.x[self.share.part].clone()
        self._held = self.x
        self.layout = self.share.layout
        self.copies = ranks
        self.module = whole.module
        self.parameters = whole.parameters
        self.local_tensors = whole.local_tensors
        self.dtype = whole.dtype
        self.is_sharded = whole.is_sharded

    @property
    def held_vector(self) -> Tensor:
        return self._held

    @property
    def owners(self) -> list[nn.Module]:
        return self._whole.owners

    @property
    def has_thawed_parameter(self) -> bool:
        return self._whole.has_thawed_parameter

    def count_trained(self, parameters: Iterable[Tensor]) -> int:
        return self._whole.count_trained(parameters)

    def check_unchanged(self) -> None:
        self._whole.check_unchanged()

    def adopt_moved(self) -> None:
        self._whole.adopt_moved()

    def iterate_gradients(self) -> Iterator[Tensor]:
        return self._whole.iterate_gradients()

    def point_at(self, vector: Tensor) -> None:
        self._held = vector
        self.share.write_(self._whole.held_vector, vector)
        self._whole.point_at(self._whole.held_vector)

    def point_together_at(self, vector: Tensor) -> None:
        self._held = vector
        self.share.write_(self._whole.held_vector, vector)
        self.share.gather_(self._whole.held_vector)
        self._whole.point_at(self._whole.held_vector)

    def read_parameters(self) -> None:
        self._whole.read_parameters()
        self._read_share()

    def read_step(self) -> None:
        self._whole.read_step()
        self._read_share()

    def _read_share(self) -> None:
        """Copy this rank's slice of the whole model to the held vector."""
        self.share.read(self._whole.held_vector, self._held)

    def load_unrounded(self, saved: Tensor | None) -> None:
        if self.is_rounded:
            self._whole.load_unrounded(None if saved is None else self.share.assemble(saved.cpu()))
            self._read_share()

    @contextmanager
    def use_vector(self, vector: Tensor) -> Iterator[None]:
        before = self._held
        with torch.inference_mode(False):
            whole = self.share.assemble(vector)
        try:
            with self._whole.use_vector(whole):
                self._held = self._whole.held_vector[self.share.part].clone()
                yield
        finally:
            self.point_at(before)

    def take_parameters(self) -> None:
        self._whole.take_parameters()
        with torch.no_grad():
            self.x.copy_(self._whole.x[self.share.part])

    def iterate_block_gradients(self) -> Iterator[Tensor]:
        return (gradient[piece] for gradient, piece in zip(self.iterate_gradients(), self.share.pieces, strict=True))

    def step_with(self, gradient: Tensor, may_lack: Sequence[bool], update: Callable[[], None]) -> None:
        self._whole.step_with(self.share.assemble(gradient), may_lack, update)
        self._read_share()
        self.share.mark_changed()  # the copies may differ now: each rank derives `may_lack` from its own share
