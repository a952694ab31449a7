"""One node's average of one bucket below 1 bit: two averages in 4 bits, of the left and of the right factors.

The first has the levels and the left factors of each group of matrices. The second has their right factors, and then
the parameters that are sent whole.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from decentral.compression.trees.bucket import BucketProgram
from decentral.compression.trees.bucket_average import Accumulated, BucketAverage, Step
from decentral.compression.trees.factors import LEVEL, Factorization, Group
from decentral.compression.trees.header import Header
from decentral.compression.trees.matrix import Matrix
from decentral.primitives.norms import measure_norms_
from decentral.primitives.pieces import view_count
from decentral.topology.trees.hops import Stage


def list_messages(
    matrices: Sequence[Matrix], groups: Sequence[Group], whole: Sequence[int]
) -> tuple[list[Matrix], list[Matrix]]:
    """Return the matrices of the two averages. The first has one at least for each parameter, as the header needs."""
    first = [part for group in groups for part in (LEVEL, group.left) for _ in group.indices]
    second = [group.right for group in groups for _ in group.indices]
    return first + [Matrix(0, 1)] * len(whole), second + [matrices[index] for index in whole]


class FactorAverage(BucketAverage):
    """Sends the matrices of a bucket as factors.

    Args:
        programs: of the two averages.
        whole: the indices of the parameters that are in no group.
        kept: of each group, as in `Factorization`.
    """

    def __init__(
        self,
        programs: Sequence[BucketProgram],
        groups: Sequence[Group],
        whole: Sequence[int],
        kept: Sequence[Tensor],
        step: Step,
        gradient: Tensor,
        accumulated: Accumulated | None,
    ) -> None:
        first, self._second = programs
        self._left, self._right = (gradient.new_empty(each.routes.starts[-1], dtype=torch.float32) for each in programs)
        self._lost = torch.zeros_like(self._right)  # becomes what the codes lose of this node's right factors
        operands = first.allocate(self._left, self._lost[:0], step.nonfinite, step.count.step)
        self._second_operands = self._second.allocate(self._right, self._lost, step.nonfinite, step.count.step)
        super().__init__(first, operands, step, gradient, accumulated)
        self._groups = [(group, Factorization(group, each)) for group, each in zip(groups, kept, strict=True)]
        self._whole = whole
        self._left_sizes = [len(group.indices) * part.size for group in groups for part in (LEVEL, group.left)]
        self._right_sizes = [len(group.indices) * group.right.size for group in groups]
        self._right_sizes += [step.matrices[index].size for index in whole]

    def _measure(self) -> None:
        step = self._step
        gradient = self._gradient
        if self._accumulated is not None:  # as if all nodes had the same mean, which the header will tell
            gradient = gradient.sub(self._accumulated.mean, alpha=self._accumulated.copies)
        is_nonfinite = step.nonfinite[(step.count.step - 1) % 2] == step.count.step - 1
        terms: list[Tensor] = []
        for group, factorization in self._groups:
            is_accumulated = None
            if self._accumulated is not None:
                is_accumulated = self._stack_parts(self._accumulated.mean, group).any((1, 2), keepdim=True)
            weights = _stack([step.weights[index].read() for index in group.indices], group)
            factorization.forget(is_nonfinite, weights.to(gradient.device), is_accumulated)
            terms += factorization.probe(self._stack_parts(gradient, group))
        _join_(self._left, terms)
        measure_norms_(self._left, self._operands.norms, self._program.table)

    def _list_message_stages(self) -> list[Stage[Tensor]]:
        return [
            *self._program.list_hop_stages(self._left, self._operands),
            Stage(self._project),
            *self._second.list_norm_stages(self._second_operands),
            *self._second.list_hop_stages(self._right, self._second_operands),
            Stage(self._expand),
        ]

    def _project(self) -> None:
        means = self._left.split_with_sizes(self._left_sizes)
        terms = []
        for (group, factorization), levels, left in zip(self._groups, means[::2], means[1::2], strict=True):
            if self._accumulated is not None:
                factorization.replace_gradients(self._stack_parts(self._gradient, group))
            terms.append(factorization.project(levels, left))
        _join_(self._right, terms + self._cut_parts(self._gradient, self._whole))
        self._own = self._right.clone()
        header = Header(self._second_operands.norms, len(self._second.routes.matrices))
        header.begin(view_count(self._operands.norms))
        measure_norms_(self._right, self._second_operands.norms, self._second.table)

    def _expand(self) -> None:
        sent = self._own.sub_(self._lost).split_with_sizes(self._right_sizes)
        means = self._right.split_with_sizes(self._right_sizes)
        for (group, factorization), own, right in zip(self._groups, sent, means, strict=False):
            self._replace(group.indices, factorization.expand(own, right).flatten(1).unbind())
        self._replace(self._whole, means[len(self._groups) :])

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


def _join_(vector: Tensor, parts: Sequence[Tensor]) -> None:
    if parts:
        torch.cat([part.reshape(-1) for part in parts], out=vector)
