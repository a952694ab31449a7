"""One node's average of one bucket in one step: the codec's stages, and what keeps their mean that of DDP.

A script may accumulate gradients without `no_sync`. Its gradient g then contains the last mean b, and the errors of all
backward passes would add up. So if all nodes have the same b, they average g - b, and add b afterwards. They learn that
only with the norms, which therefore fit |g - b| + |b| / 16, and so either vector.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import NamedTuple

from torch import Tensor

from decentral.compression.trees.block_codes import is_rotated
from decentral.compression.trees.bucket import BucketProgram
from decentral.compression.trees.header import Header
from decentral.compression.trees.masks import Masks, Weights, find_signature, pack_support, unpack_zeros
from decentral.compression.trees.matrix import Matrix
from decentral.compression.trees.memory import StepCount
from decentral.primitives.norms import measure_norms_
from decentral.primitives.pieces import Operands
from decentral.topology.trees.hops import Stage

ACCUMULATED_SHARE = 1 / 16


class Accumulated(NamedTuple):
    """The earlier mean that a gradient contains."""

    mean: Tensor  # (d,), in the gradient's dtype; the average changes it
    copies: int  # the ranks whose gradients have been added up in this one; 0 if FSDP adds to the mean later


def bound_magnitudes(gradient: Tensor, mean: Tensor, copies: int) -> Tensor:
    """Return magnitudes whose norms fit a gradient, with an accumulated mean and without."""
    return gradient.sub(mean, alpha=copies).abs_().add_(mean.abs(), alpha=copies * ACCUMULATED_SHARE)


@dataclass(frozen=True)
class Step:
    """What a node knows of a bucket in one step, beside its gradient.

    Attributes:
        matrices, weights: of the bucket's parameters.
        nonfinite: as in `Operands`.
    """

    matrices: Sequence[Matrix]
    weights: Sequence[Weights]
    masks: Masks
    count: StepCount
    nonfinite: Tensor


class BucketAverage(ABC):
    """Replaces `gradient: (d,)` by the mean of all nodes. Run `list_stages`, and afterwards `list_mask_stages`.

    Args:
        program, operands: of the messages whose norms have the header.
    """

    def __init__(
        self, program: BucketProgram, operands: Operands, step: Step, gradient: Tensor, accumulated: Accumulated | None
    ) -> None:
        self._program = program
        self._operands = operands
        self._step = step
        self._gradient = gradient
        self._accumulated = accumulated
        self._starts = [*accumulate((matrix.size for matrix in step.matrices), initial=0)]
        self._supports: dict[int, Tensor] = {}  # by index in the bucket, of parameters that are masked or may be

    def list_stages(self) -> list[Stage[Tensor]]:
        """Return the stages of the norms and of the messages."""
        if not is_rotated(self._program.routes.bits):
            return self._list_message_stages()
        header = Header(self._operands.norms, len(self._step.weights))
        return [
            Stage(lambda: self._write_header(header)),
            Stage(self._measure),
            *self._list_norm_stages(),
            Stage(lambda: self._read_header(header)),
            *self._list_message_stages(),
            Stage(self._add_accumulated),
        ]

    @abstractmethod
    def _measure(self) -> None:
        """Write this node's norms."""

    @abstractmethod
    def _list_norm_stages(self) -> list[Stage[Tensor]]:
        """Return the stages that replace the header and the norms by their maximum over all nodes."""

    @abstractmethod
    def _list_message_stages(self) -> list[Stage[Tensor]]:
        """Return the stages that make the gradient the mean, once the nodes have agreed on these norms."""

    @abstractmethod
    def _find_errors(self, index: int) -> Tensor | None:
        """Return the errors `(size,)` of the parameter at an index of the bucket, if it has any."""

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

    def _write_header(self, header: Header) -> None:
        header.begin(self._step.count.earlier)
        self._search_masks(header)
        if self._accumulated is not None:
            # A mean that is not finite, and that the script has dropped since, would spoil this one.
            header.claim_checksum(self._accumulated.mean.nan_to_num_(0.0, 0.0, 0.0))

    def _search_masks(self, header: Header) -> None:
        for index, (weights, matrix) in enumerate(zip(self._step.weights, self._step.matrices, strict=True)):
            signature = None
            if self._step.masks.is_due(weights, matrix):
                signature = find_signature(weights, self._cut(self._gradient, index).view(matrix))
            if signature is not None:
                header.claim_signature(index, signature)
            if signature is not None or weights.number in self._step.masks.sizes:
                self._supports[index] = pack_support(self._cut(self._gradient, index))

    def _read_header(self, header: Header) -> None:
        self._step.count.adopt(header.count)
        for index, support in [*self._supports.items()]:
            number = self._step.weights[index].number
            if number in self._step.masks.sizes or header.has_common_signature(index):
                self._step.masks.sizes[number] = len(support)
            else:
                del self._supports[index]
        if self._accumulated is not None:
            mean, copies = self._accumulated
            mean.masked_fill_(~header.has_common_checksum(), -0.0)  # whose addition changes no bit, not even of a zero
            self._gradient.sub_(mean, alpha=copies)

    def _add_accumulated(self) -> None:
        if self._accumulated is not None and self._accumulated.copies:
            self._gradient.add_(self._accumulated.mean)

    def _restore_zeros(self, union: Sequence[Tensor]) -> None:
        for index, support in zip(self._supports, union, strict=True):
            mean = self._cut(self._gradient, index)
            zeros = unpack_zeros(support, len(mean))
            mean.masked_fill_(zeros, 0.0)
            if (errors := self._find_errors(index)) is not None:
                errors.masked_fill_(zeros, 0.0)

    def _cut(self, vector: Tensor, index: int) -> Tensor:
        """Return the elements of the parameter at an index of the bucket."""
        return vector[self._starts[index] : self._starts[index + 1]]


class DenseAverage(BucketAverage):
    """Sends each element of the gradient, in 1 bit or more.

    Args:
        errors: as in `Operands`.
    """

    def __init__(
        self, program: BucketProgram, errors: Tensor, step: Step, gradient: Tensor, accumulated: Accumulated | None
    ) -> None:
        operands = program.allocate(gradient, errors, step.nonfinite, step.count.step)
        super().__init__(program, operands, step, gradient, accumulated)

    def _measure(self) -> None:
        measured = self._gradient
        if self._accumulated is not None:
            measured = bound_magnitudes(measured, *self._accumulated)
        measure_norms_(measured, self._operands.norms, self._program.table)

    def _list_norm_stages(self) -> list[Stage[Tensor]]:
        return self._program.list_norm_stages(self._operands)

    def _list_message_stages(self) -> list[Stage[Tensor]]:
        return self._program.list_hop_stages(self._gradient, self._operands)

    def _find_errors(self, index: int) -> Tensor | None:
        return self._cut(self._operands.errors, index) if self._operands.has_feedback else None
