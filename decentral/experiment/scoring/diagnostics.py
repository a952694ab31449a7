"""Diagnostics of how the nodes' data and models differ, measured between rounds, outside the training time.

With g_i the gradient of node i's loss at the averaged model xbar, on a fixed sample of the node's training data, and
g their mean over the n nodes:

    heterogeneity        zeta^2 = 1/n sum_i ||g_i - g||^2
    gradient diversity   1/n sum_i ||g_i||^2 / ||g||^2: 1 if all gradients are equal (Yin et al. 2018,
                         arXiv:1706.05699, up to the factor 1/n)

Using only m of a node's samples overestimates zeta^2, by at most the variance of their gradients divided by m.

With x_i the model of node i, w_ij the mixing weights, and l_2 the second largest eigenvalue of their matrix W:

    edge bound           1/(2n) sum_ij w_ij ||x_i - x_j||^2 >= (1 - l_2) 1/n sum_i ||x_i - xbar||^2 for symmetric W:
                         the differences of neighbors bound the consensus distance, which itself is measured exactly.
"""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass
from functools import partial
from math import sqrt
from statistics import fmean, median, pstdev

import torch
from torch import Tensor, nn

from decentral.experiment.results.comparison import NodeSpread
from decentral.experiment.tasks.task import Task
from decentral.interface.double_precision import squared_norm
from decentral.interface.local_problem import LossFunction, use_evaluation_mode
from decentral.interface.sample_weights import MAX_PASS_SIZE, split_batch
from decentral.runtime.launch.process_settings import return_freed_memory
from decentral.runtime.pieces import LARGE_BYTES
from decentral.seeding import build_generator
from decentral.topology.analysis.spectrum import spectrum
from decentral.topology.analysis.summary import mean_matrix_and_gap
from decentral.topology.topology import Topology

SAMPLE = 256
"""Maximum number of training samples on which a node's gradient is measured; they are the same in every round."""


def draw_fixed_sample(task: Task, node: int) -> tuple[Tensor, Tensor]:
    """Return a node's fixed sample of training data as the node sees it: inputs and targets, on the task's device."""
    count = len(task.shards[node])
    if count <= SAMPLE:
        return task.load_samples(node)
    drawn = build_generator(task.seed, node, "diagnostics").permutation(count)[:SAMPLE]
    return task.load_samples(node, torch.from_numpy(drawn).sort().values)


def compute_gradient(
    module: nn.Module,
    loss: LossFunction,
    inputs: Tensor,
    targets: Tensor,
    pass_size: int = MAX_PASS_SIZE,
) -> Tensor:
    """Compute the flat gradient `(d,)` of the mean loss on samples, in evaluation mode; the module stays as it is."""
    parameters = [parameter for parameter in module.parameters() if parameter.requires_grad]
    sizes = [parameter.numel() for parameter in parameters]
    total = parameters[0].new_zeros(sum(sizes))
    parts = total.split_with_sizes(sizes)
    # cuDNN's recurrent layers have no gradient in evaluation mode.
    without_cudnn = torch.backends.cudnn.flags(enabled=False) if inputs.is_cuda else nullcontext()
    with use_evaluation_mode(module), without_cudnn:
        for pass_inputs, pass_targets, share in split_batch(loss, inputs, targets, pass_size):
            with ExitStack() as hooks:
                for parameter, part in zip(parameters, parts, strict=True):
                    hooks.enter_context(parameter.register_hook(partial(_add_and_drop, part, share)))  # type: ignore[no-untyped-call]
                torch.autograd.grad(loss(module(pass_inputs), pass_targets), parameters, allow_unused=True)
    return total


def _add_and_drop(total: Tensor, share: float, gradient: Tensor) -> Tensor:
    """Add `share * gradient` to `total`, as the gradient hook of a parameter.

    A dense gradient is replaced by zeros that take no memory, so that the gradients of all parameters are never in
    memory together.
    """
    total.add_(gradient.to_dense().reshape(-1), alpha=share)
    if total.is_cpu and total.nbytes > LARGE_BYTES:
        return_freed_memory()
    return gradient if gradient.is_sparse else gradient.new_zeros(()).expand(gradient.shape)


def gradient_diversity(heterogeneity: float, mean_square: float) -> float | None:
    """Compute gradient diversity from `heterogeneity` zeta^2 and `mean_square` ||g||^2; None if g is zero."""
    return (heterogeneity + mean_square) / mean_square if mean_square > 0 else None


def summarize_accuracies(accuracies: Sequence[float]) -> NodeSpread:
    """Summarize the nodes' own accuracies."""
    return NodeSpread(
        min=min(accuracies), median=median(accuracies), max=max(accuracies), std=pstdev(accuracies, fmean(accuracies))
    )


@dataclass(frozen=True)
class ConsensusBound:
    """Upper bound on the consensus distance, from the differences between the models of neighbors.

    Args:
        rows: each node's mixing weights by neighbor, averaged over the turns of the schedule.
    """

    rows: Sequence[Mapping[int, float]]
    algebraic_connectivity: float  # 1 - l_2

    def weighted_difference(self, node: int, other: int, x: Tensor, theirs: Tensor) -> float:
        """Compute `w_ij ||x_i - x_j||^2` of two nodes' models `(d,)`."""
        weight = self.rows[node].get(other, 0.0) if node != other else 0.0
        return weight * squared_norm(x, theirs) if weight else 0.0

    def compute_bound(self, sums: Sequence[float]) -> float:
        """Compute the largest possible consensus distance if node i's weighted differences have the sum `sums[i]`."""
        return sqrt(sum(sums) / (2 * len(sums)) / self.algebraic_connectivity)


def build_consensus_bound(topology: Topology | None) -> ConsensusBound | None:
    """Build the bound for a topology; None without a topology, for a single node, or if W is not symmetric."""
    if topology is None or topology.schedule.kind != "symmetric" or topology.nodes == 1:
        return None
    matrix, _ = mean_matrix_and_gap(topology)
    return ConsensusBound([matrix.row(node).weights for node in range(matrix.n)], 1 - spectrum(matrix).second)
