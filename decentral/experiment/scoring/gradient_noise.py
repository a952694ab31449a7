"""Estimate the noise of gradients, and the number of nodes and the delay at which the speed-up saturates.

With g a gradient on one sample of one node, drawn at random, and f the mean of the nodes' losses:

    1 + M = E ||g||^2 / ||grad f||^2

With b samples in a step the noise is M/b of the mean gradient. While b < M, twice as many samples halve the number of
steps; beyond, the curvature limits the steps, and more samples do not help. The same holds for delays: up to about M/b
steps of b samples, a delay is hidden by the noise and costs nothing in order of magnitude. On least squares,
f = 1/2 E (a^T x - y)^2 with exact labels, M is at most max ||a||^2 / L - 1 against the steepest direction.

The estimate is good to its order of magnitude: M is measured at the initial model, and the noise gains weight during
training, so that later more samples are useful.

Reference: Stich, Mohtashami and Jaggi 2021 (arXiv:2103.02351): critical batch and critical delay, of the same order.
"""

from dataclasses import dataclass

import torch

from decentral.experiment.scoring.diagnostics import compute_gradient, draw_fixed_sample
from decentral.experiment.training.task import Task
from decentral.interface.double_precision import squared_norm
from decentral.interface.sample_weights import SampleWeights
from decentral.seeding import build_generator

MAX_SAMPLES = 256
"""Maximum number of samples whose gradients are computed one by one."""


@dataclass(frozen=True)
class GradientNoise:
    """Noise ratio M from so many `samples`; None if their mean gradient is lost in the noise."""

    samples: int
    ratio: float | None

    def critical_nodes(self, batch_size: float) -> float | None:
        """Return the number of nodes, or steps of delay, at which the speed-up saturates; at least 1."""
        return None if self.ratio is None else max(self.ratio / batch_size, 1.0)


def estimate_gradient_noise(task: Task) -> GradientNoise:
    """Estimate the noise at the common initial model, on samples that are distributed to nodes as in training."""
    module = task.build_module()
    sizes = [len(shard) for shard in task.shards]
    is_all = sum(sizes) <= MAX_SAMPLES and len({*sizes}) == 1
    if is_all:
        chosen = [(node, index) for node, count in enumerate(sizes) for index in range(count)]
    else:
        random = build_generator(task.seed, -1, "noise")
        nodes = random.integers(len(sizes), size=MAX_SAMPLES).tolist()
        chosen = [(node, int(random.integers(sizes[node]))) for node in nodes]
    total = torch.zeros(task.parameter_count, dtype=torch.float64)
    squares = 0.0
    weights = SampleWeights.of(task.data.loss)
    mean_weights = {node: float(weights(draw_fixed_sample(task, node)[1]).mean()) for node in dict(chosen)}
    for node, index in chosen:
        inputs, targets = task.load_samples(node, torch.tensor([index]))
        factor = float(weights(targets)) / (mean_weights[node] or 1.0)
        gradient = compute_gradient(module, task.data.loss, inputs, targets).mul_(factor)
        total += gradient.cpu()
        squares += squared_norm(gradient)
    return GradientNoise(
        len(chosen), _ratio(squares / len(chosen), squared_norm(total / len(chosen)), len(chosen), is_all)
    )


def _ratio(mean_square: float, square_of_mean: float, count: int, is_all: bool) -> float | None:
    """Compute M; if the samples are drawn, subtract what their noise adds to the square of their mean."""
    of_mean = square_of_mean if is_all else (count * square_of_mean - mean_square) / (count - 1)
    return mean_square / of_mean - 1 if of_mean > mean_square / count / 4 else None
