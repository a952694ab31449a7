"""One node's average of one bucket in one step: the codec's stages, and what keeps their mean that of DDP.

A script may accumulate gradients without `no_sync`. Its gradient g then contains the last mean b, and the errors of all
backward passes would add up. So if all nodes have the same b, they average g - b, and add b afterwards. They learn that
only with the norms, which therefore fit |g - b| + |b| / 16, and so either vector.
"""

from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor

from decentral.compression.trees.block_codes import is_rotated
from decentral.compression.trees.bucket import BucketProgram
from decentral.compression.trees.header import Header
from decentral.compression.trees.masks import Masks, Weights, find_signature, pack_support, unpack_zeros
from decentral.compression.trees.memory import StepCount
from decentral.primitives.norms import measure_norms_
from decentral.topology.trees.hops import Stage

ACCUMULATED_SHARE = 1 / 16


class Accumulated(NamedTuple):
    """The earlier mean that a gradient contains."""

    mean: Tensor  # (d,), in the gradient's dtype; the average changes it
    copies: int  # the ranks whose gradients have been added up in this one


class BucketAverage:
    """Replaces `gradient: (d,)` by the mean of all nodes. Run `list_stages`, and afterwards `list_mask_stages`.

    Args:
        errors, nonfinite: as in `Operands`.
        weights: of the bucket's parameters.
    """

    def __init__(
        self,
        program: BucketProgram,
        gradient: Tensor,
        errors: Tensor,
        nonfinite: Tensor,
        count: StepCount,
        masks: Masks,
        weights: Sequence[Weights],
        accumulated: Accumulated | None = None,
    ) -> None:
        self._program = program
        self._gradient = gradient
        self._operands = program.allocate(gradient, errors, nonfinite, count.step)
        self._count = count
        self._masks = masks
        self._weights = weights
        self._accumulated = accumulated
        self._supports: dict[int, Tensor] = {}  # by index in the bucket, of parameters that are masked or may be

    def list_stages(self) -> list[Stage[Tensor]]:
        """Return the stages of the norms and of the messages."""
        program = self._program
        hop_stages = program.list_hop_stages(self._gradient, self._operands)
        if not is_rotated(program.routes.bits):
            return hop_stages
        header = Header(self._operands.norms, len(self._weights))
        return [
            Stage(lambda: self._measure(header)),
            *program.list_norm_stages(self._operands),
            Stage(lambda: self._read_header(header)),
            *hop_stages,
            Stage(self._add_accumulated),
        ]

    def list_mask_stages(self) -> list[Stage[Tensor]]:
        """Return the stages that restore the zeros of masked parameters; none if the bucket has no such parameter."""
        if not self._supports:
            return []
        union, stages = self._program.list_union_stages([*self._supports.values()])
        return [*stages, Stage(lambda: self._restore_zeros(union))]

    @property
    def mask_bytes(self) -> int:
        """The length of the vector that `list_mask_stages` sends along the trees."""
        return sum(map(len, self._supports.values()))

    def _measure(self, header: Header) -> None:
        """Write the header and the norms."""
        header.begin(self._count.earlier)
        self._search_masks(header)
        measured = self._gradient
        if self._accumulated is not None:
            mean, copies = self._accumulated
            mean.nan_to_num_(0.0, 0.0, 0.0)  # or a mean that the script has dropped since could spoil this one
            header.claim_checksum(mean)
            measured = measured.sub(mean, alpha=copies).abs_().add_(mean.abs(), alpha=copies * ACCUMULATED_SHARE)
        measure_norms_(measured, self._operands.norms, self._program.table)

    def _search_masks(self, header: Header) -> None:
        for index, (weights, matrix) in enumerate(zip(self._weights, self._program.routes.matrices, strict=True)):
            signature = None
            if self._masks.is_due(weights, matrix):
                signature = find_signature(weights, self._cut(self._gradient, index).view(matrix))
            if signature is not None:
                header.claim_signature(index, signature)
            if signature is not None or weights.number in self._masks.sizes:
                self._supports[index] = pack_support(self._cut(self._gradient, index))

    def _read_header(self, header: Header) -> None:
        self._count.adopt(header.count)
        for index, support in [*self._supports.items()]:
            number = self._weights[index].number
            if number in self._masks.sizes or header.has_common_signature(index):
                self._masks.sizes[number] = len(support)
            else:
                del self._supports[index]
        if self._accumulated is not None:
            mean, copies = self._accumulated
            mean.masked_fill_(~header.has_common_checksum(), -0.0)  # whose addition changes no bit, not even of a zero
            self._gradient.sub_(mean, alpha=copies)

    def _add_accumulated(self) -> None:
        if self._accumulated is not None:
            self._gradient.add_(self._accumulated.mean)

    def _restore_zeros(self, union: Sequence[Tensor]) -> None:
        for index, support in zip(self._supports, union, strict=True):
            mean = self._cut(self._gradient, index)
            zeros = unpack_zeros(support, len(mean))
            mean.masked_fill_(zeros, 0.0)
            if len(self._operands.errors):
                self._cut(self._operands.errors, index).masked_fill_(zeros, 0.0)

    def _cut(self, vector: Tensor, index: int) -> Tensor:
        """Return the elements of the parameter at an index of the bucket."""
        starts = self._program.routes.starts
        return vector[starts[index] : starts[index + 1]]
