"""One node's average of one bucket below 1 bit: two averages in 4 bits, of the left and of the right factors.

The first has the levels and the left factors of each group of matrices. The second has the parameters that are sent
whole, and then the right factors. Factors have no norms, since a block of the quantizer holds one direction.

So a bucket takes two exchanges, as one in 4 bits does. All else on which the nodes must agree rides with the first: the
header, the norms of whole parameters, and the scales of the factors' rows.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.compression.trees.block_codes import FACTOR_BITS, TREE_CODES
from decentral.compression.trees.bucket import BucketProgram, take_maxima
from decentral.compression.trees.bucket_average import Accumulated, BucketAverage, Step, bound_magnitudes
from decentral.compression.trees.factors import (
    LEVEL,
    Factorization,
    Group,
    Probe,
    draw_spare_directions,
    group_matrices,
)
from decentral.compression.trees.matrix import Matrix
from decentral.compression.trees.riders import Riders
from decentral.compression.trees.routes import BucketRoutes, locate_norms
from decentral.compression.trees.row_scales import SCALE_BITS, ScaleCode, take_largest_scales
from decentral.primitives.bits import count_packed_bytes
from decentral.primitives.norms import measure_norms_
from decentral.topology.trees.hops import Stage
from decentral.topology.trees.packing import Packing


class FactorMessages(NamedTuple):
    """What the two averages of a bucket carry.

    Attributes:
        whole: the indices of the parameters that are in no group.
    """

    groups: Sequence[Group]
    whole: Sequence[int]
    first: Sequence[Matrix]
    second: Sequence[Matrix]

    @classmethod
    def of_bucket(cls, matrices: Sequence[Matrix], bits: float, *, is_batched: bool = False) -> "FactorMessages":
        """Return the messages of some gradients; see `group_matrices`."""
        groups, whole = group_matrices(matrices, bits, is_batched=is_batched)
        first = [part for group in groups for part in (LEVEL, group.left) for _ in group.indices]
        rights = [group.right for group in groups for _ in group.indices]
        return cls(groups, whole, first, [matrices[index] for index in whole] + rights)

    @property
    def scale_sizes(self) -> list[int]:
        """For each group, the rows of all its left factors, and those of all its right ones."""
        return [len(group.indices) * factor.columns for group in self.groups for factor in (group.left, group.right)]

    @property
    def riders(self) -> tuple[int, int]:
        """The bytes of the header with the norms, and of the scales."""
        return locate_norms(self.second)[len(self.whole)], count_packed_bytes(sum(self.scale_sizes), SCALE_BITS)

    def count_bytes(self) -> int:
        """Return the length of both messages."""
        count_code_bytes = TREE_CODES[FACTOR_BITS].count_bytes
        return sum(self.riders) + sum(count_code_bytes(matrix.size) for matrix in (*self.first, *self.second))

    def plan_routes(self, packing: Packing, node: int) -> list[BucketRoutes]:
        return [
            BucketRoutes(self.first, packing, node, FACTOR_BITS, sends_norms=False, riders=self.riders),
            BucketRoutes(self.second, packing, node, FACTOR_BITS, sends_norms=False),
        ]


class FactorProgram:
    """What is the same in each step of a bucket.

    Attributes:
        even_norms: of the first average, under which all elements have one scale.
        spares: by the shape of a right factor.
    """

    def __init__(self, messages: FactorMessages, first: BucketProgram, second: BucketProgram) -> None:
        self.messages = messages
        self.first = first
        self.second = second
        device = first.table.device
        self.riders = Riders(first.routes, (take_maxima, take_largest_scales), device)
        self.scale_code = ScaleCode(device)
        self.even_norms = torch.zeros(first.routes.norm_bytes, dtype=torch.uint8, device=device)
        ones = torch.ones(first.routes.starts[-1], dtype=torch.float32, device=device)
        measure_norms_(ones, self.even_norms, first.table)
        shapes = {group.right for group in messages.groups}
        self.spares = {shape: draw_spare_directions(shape, device) for shape in shapes}
        self.left_sizes = [len(each.indices) * part.size for each in messages.groups for part in (LEVEL, each.left)]
        self.right_sizes = [matrix.size for matrix in messages.second[: len(messages.whole)]]
        self.right_sizes += [len(group.indices) * group.right.size for group in messages.groups]
        self.norm_bytes = messages.riders[0]


class FactorAverage(BucketAverage):
    """Sends the matrices of a bucket as factors.

    Args:
        kept: of each group, as in `Factorization`.
    """

    def __init__(
        self,
        program: FactorProgram,
        kept: Sequence[Tensor],
        step: Step,
        gradient: Tensor,
        accumulated: Accumulated | None,
    ) -> None:
        self._factors = program
        self._left = gradient.new_empty(sum(program.left_sizes), dtype=torch.float32)
        self._right = gradient.new_ones(sum(program.right_sizes), dtype=torch.float32)  # which have even norms
        self._lost = torch.zeros_like(self._right)  # becomes what the codes lose of this node's right factors
        self._riders, (self._norms, self._scales) = program.riders.allocate()
        count = step.count.step
        self._first = program.first.allocate(self._left, self._lost[:0], step.nonfinite, count, program.even_norms)
        norms = gradient.new_empty(program.second.routes.norm_bytes, dtype=torch.uint8)
        second = program.second.allocate(self._right, self._lost, step.nonfinite, count, norms)
        super().__init__(program.second, second, step, gradient, accumulated)
        groups, self._whole, *_ = program.messages
        self._groups = [(group, Factorization(group, each)) for group, each in zip(groups, kept, strict=True)]

    def _measure(self) -> None:
        gradient = self._gradient
        if self._whole:
            whole = self._right[: sum(self._factors.right_sizes[: len(self._whole)])]
            whole.copy_(_join(self._cut_parts(gradient, self._whole)))
            if self._accumulated is not None:
                mean, copies = self._accumulated
                whole.copy_(bound_magnitudes(whole, _join(self._cut_parts(mean, self._whole)), copies))
        measure_norms_(self._right, self._operands.norms, self._program.table)
        _write_(self._norms, self._operands.norms[: self._factors.norm_bytes])
        if self._groups:
            probes = self._probe()
            _join([part for probe in probes for part in (probe.levels, probe.left)], self._left)
            shares = _join([side for probe in probes for side in probe.shares])
            _write_(self._scales, self._factors.scale_code.pack(shares))

    def _probe(self) -> list[Probe]:
        step = self._step
        gradient = self._gradient
        if self._accumulated is not None:  # as if all nodes had the same mean, which the header will tell
            gradient = gradient.sub(self._accumulated.mean, alpha=self._accumulated.copies)
        is_nonfinite = step.nonfinite[(step.count.step - 1) % 2] == step.count.step - 1
        probes = []
        for group, factorization in self._groups:
            is_accumulated = None
            if self._accumulated is not None:
                is_accumulated = self._stack_parts(self._accumulated.mean, group).any((1, 2), keepdim=True)
            weights = _stack([step.weights[index].read() for index in group.indices], group)
            factorization.forget(is_nonfinite, weights.to(gradient.device), is_accumulated)
            probes.append(factorization.probe(self._stack_parts(gradient, group), self._factors.spares[group.right]))
        return probes

    def _list_norm_stages(self) -> list[Stage[Tensor]]:
        riders = self._factors.riders
        messages = self._first.messages
        return [
            Stage(lambda: riders.write(self._riders, messages)),
            *self._factors.first.list_hop_stages(self._left, self._first, lambda hop: riders.combine(messages, hop)),
            Stage(lambda: riders.read(self._riders, messages)),
            Stage(lambda: _write_(self._operands.norms, self._norms[: self._factors.norm_bytes])),
        ]

    def _list_message_stages(self) -> list[Stage[Tensor]]:
        return [Stage(self._project), *self._program.list_hop_stages(self._right, self._operands), Stage(self._expand)]

    def _project(self) -> None:
        terms = self._cut_parts(self._gradient, self._whole)
        if self._groups:
            terms += self._project_groups()
        _join(terms, self._right)
        self._own = self._right.clone()

    def _project_groups(self) -> list[Tensor]:
        """Return this node's terms of the right factors, divided by their scales."""
        means = self._left.split_with_sizes(self._factors.left_sizes)
        sizes = self._factors.messages.scale_sizes
        scales = self._factors.scale_code.unpack(self._scales, sum(sizes)).split_with_sizes(sizes)
        terms = []
        for index, (group, factorization) in enumerate(self._groups):
            gradients = None if self._accumulated is None else self._stack_parts(self._gradient, group)
            levels, left = means[2 * index : 2 * index + 2]
            terms.append(factorization.project(levels, left, scales[2 * index : 2 * index + 2], gradients))
        return terms

    def _expand(self) -> None:
        whole = len(self._whole)
        sent = self._own.sub_(self._lost).split_with_sizes(self._factors.right_sizes)
        means = self._right.split_with_sizes(self._factors.right_sizes)
        self._replace(self._whole, means[:whole])
        for (group, factorization), own, right in zip(self._groups, sent[whole:], means[whole:], strict=True):
            self._replace(group.indices, factorization.expand(own, right).flatten(1).unbind())

    def _replace(self, indices: Sequence[int], means: Sequence[Tensor]) -> None:
        """Make some means the gradients of the parameters at some indices, unless they are in that memory."""
        targets = self._cut_parts(self._gradient, indices)
        if targets and (len(targets) > 1 or targets[0].data_ptr() != means[0].data_ptr()):
            torch._foreach_copy_(targets, [*means])

    def _find_errors(self, index: int) -> Tensor | None:
        for group, factorization in self._groups:
            if index in group.indices:
                return factorization.errors[group.indices.index(index)].view(-1)
        return None

    def _cut_parts(self, vector: Tensor, indices: Sequence[int]) -> list[Tensor]:
        return [self._cut(vector, index) for index in indices]

    def _stack_parts(self, vector: Tensor, group: Group) -> Tensor:
        return _stack(self._cut_parts(vector, group.indices), group)


def _stack(parts: list[Tensor], group: Group) -> Tensor:
    """Return a group's flat matrices as `(b, rows, columns)` in float32; a view, if it is one such matrix."""
    return (parts[0] if len(parts) == 1 else torch.cat(parts)).float().reshape(-1, *group.matrix)


def _join(parts: Sequence[Tensor], out: Tensor | None = None) -> Tensor:
    return torch.cat([part.reshape(-1) for part in parts], out=out)


def _write_(target: Tensor, content: Tensor) -> None:
    target[: len(content)] = content
