"""Chooses the averages that make up a bucket's step in so many bits. Real ranks and the simulator begin here."""

from collections.abc import Callable, Sequence
from functools import partial

import torch
from torch import Tensor

from decentral.compression.trees.block_codes import FACTOR_BITS, TREE_CODES, has_error_feedback, is_factorized
from decentral.compression.trees.bucket import BucketProgram
from decentral.compression.trees.bucket_average import Accumulated, BucketAverage, DenseAverage, Step
from decentral.compression.trees.factor_average import FactorAverage, FactorMessages, FactorProgram
from decentral.compression.trees.masks import Masks, Weights
from decentral.compression.trees.matrix import Matrix
from decentral.compression.trees.memory import StepCount, TreeMemory
from decentral.compression.trees.routes import BucketRoutes
from decentral.primitives.dispatch import runs_on_kernels
from decentral.primitives.warm_up import prepare_tree_loops
from decentral.topology.trees.packing import Packing

BeginAverage = Callable[[Tensor, Accumulated | None], BucketAverage]
"""Takes a bucket's gradient, and the earlier mean that it contains."""


class BucketPlan:
    """What one node does with a bucket in each step.

    Args:
        matrices: the parameters, in the order in which their gradients follow each other in the bucket.
        terms, device, collectives: as in `BucketProgram`.

    Attributes:
        routes: of each average.
        bytes_sent: by this node in a step, without masks.
    """

    def __init__(
        self,
        matrices: Sequence[Matrix],
        packing: Packing,
        node: int,
        bits: float,
        terms: int,
        device: torch.device,
        **collectives: bool,
    ) -> None:
        self._matrices = matrices
        self._bits = bits
        self._device = device
        self._program: BucketProgram | FactorProgram
        if is_factorized(bits):
            messages = FactorMessages.of_bucket(matrices, bits, is_batched=device.type != "cpu")
            self.routes = messages.plan_routes(packing, node)
            programs = [BucketProgram(each, terms, device, **collectives) for each in self.routes]
            self._program = FactorProgram(messages, *programs)
        else:
            self.routes = [BucketRoutes(matrices, packing, node, int(bits))]
            self._program = BucketProgram(self.routes[0], terms, device, **collectives)
        self.bytes_sent = sum(routes.bytes_sent for routes in self.routes)

    def prepare(
        self, numbers: Sequence[int], weights: Sequence[Weights], memory: TreeMemory, count: StepCount, masks: Masks
    ) -> BeginAverage:
        """Find the errors of the parameters with these numbers; return what begins their average, in any thread."""
        step = Step(self._matrices, weights, masks, count, memory.nonfinite)
        if isinstance(self._program, BucketProgram):
            errors = torch.empty(0, dtype=torch.float32, device=self._device)
            if has_error_feedback(self._bits):
                errors = memory.join_errors(numbers, self._matrices, self._device)
            return partial(DenseAverage, self._program, errors, step)
        for index in self._program.messages.whole:
            memory.errors.pop(numbers[index], None)  # of other bits
        kept = [
            memory.join_errors([numbers[index] for index in indices], [matrix] * len(indices), self._device, rank)
            for indices, matrix, rank in self._program.messages.groups
        ]
        return partial(FactorAverage, self._program, kept, step)


def count_bytes_sent(matrices: Sequence[Matrix], packing: Packing, node: int, bits: float) -> int:
    """Return the bytes that a node sends in one step of a bucket."""
    if is_factorized(bits):
        routes = FactorMessages.of_bucket(matrices, bits, is_batched=False).plan_routes(packing, node)
        return sum(each.bytes_sent for each in routes)
    return BucketRoutes(matrices, packing, node, int(bits)).bytes_sent


def prepare_averages(bits: float, like: Tensor) -> None:
    """Compile what averages gradients with the dtype and the device of `like`, before a step would wait for it."""
    prepare_tree_loops(like.float() if is_factorized(bits) else like)
    if runs_on_kernels(like):
        from decentral.primitives.kernels.hops import compile_hops

        if is_factorized(bits):
            for has_feedback in (False, True):
                compile_hops(TREE_CODES[FACTOR_BITS], has_feedback, torch.float32, like.device)
        else:
            compile_hops(TREE_CODES[bits], has_error_feedback(bits), like.dtype, like.device)
