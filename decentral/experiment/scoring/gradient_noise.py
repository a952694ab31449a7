"""Estimate the noise of gradients, and the number of nodes and the delay at which the speed-up saturates.

With g a gradient on one sample of one node, drawn at random, and f the mean of the nodes' losses:

    1 + M = E ||g||^2 / ||grad f||^2

With b samples in a step the noise is M/b of the mean gradient. While b < M, twice as many samples halve the number of
steps; beyond, the curvature limits the steps, and more samples do not help. The same holds for delays: up to about M/b
steps of b samples, a delay is hidden by the noise and costs nothing in order of magnitude. On least squares,
f = 1/2 E (a^T x - y)^2 with exact labels, M is at most max ||a||^2 / L - 1 against the steepest direction.

The estimate is good to its order of magnitude: M is measured at the initial model, and changes during training.
`docs/results/reproduced.md` compares it with measured speed-ups.

Reference: Stich, Mohtashami and Jaggi 2021 (arXiv:2103.02351): critical batch and critical delay, of the same order.
"""

from dataclasses import dataclass

import torch

from decentral.experiment.scoring.diagnostics import compute_gradient, draw_fixed_sample
from decentral.experiment.tasks.task import Task
from decentral.interface.double_precision import squared_norm
from decentral.interface.sample_weights import SampleWeights
from decentral.seeding import build_generator

MAX_SAMPLES = 256
"""Maximum number of samples whose gradients are computed one by one."""


@dataclass(frozen=True)
class GradientNoise:
    """Estimate of the noise of gradients.

    Args:
        samples: number of samples that the estimate is based on.
        ratio: the noise ratio M; None if the mean gradient is too small to be told from the noise.
    """

    samples: int
    ratio: float | None

    def critical_nodes(self, batch_size: float) -> float | None:
        """Return the number of nodes, or steps of delay, at which the speed-up saturates; None if M is unknown.

        The result is at least 1.
        """
        return None if self.ratio is None else max(self.ratio / batch_size, 1.0)


def estimate_gradient_noise(task: Task) -> GradientNoise:
    """Estimate the noise at the common initial model, on samples that are distributed to nodes as in training."""
    module = task.build_module()
    sizes = [len(shard) for shard in task.shards]
    uses_all_samples = sum(sizes) <= MAX_SAMPLES and len({*sizes}) == 1
    if uses_all_samples:
        chosen = [(node, index) for node, count in enumerate(sizes) for index in range(count)]
    else:
        random = build_generator(task.seed, -1, "noise")
        nodes = random.integers(len(sizes), size=MAX_SAMPLES).tolist()
        chosen = [(node, int(random.integers(sizes[node]))) for node in nodes]
    total = torch.zeros(task.parameter_count, dtype=torch.float64, device="cpu")
    squares = 0.0
    weights = SampleWeights.of(task.data.loss)
    mean_weights = {node: float(weights(draw_fixed_sample(task, node)[1]).mean()) for node in dict(chosen)}
    for node, index in chosen:
        inputs, targets = task.load_samples(node, torch.tensor([index], device="cpu"))
        # The loss of a single sample is divided by the sample's weight, which this factor puts back.
        factor = float(weights(targets)) / (mean_weights[node] or 1.0)
        gradient = compute_gradient(module, task.data.loss, inputs, targets).mul_(factor)
        total += gradient.cpu()
        squares += squared_norm(gradient)
    count = len(chosen)
    ratio = _compute_ratio(squares / count, squared_norm(total / count), count, uses_all_samples)
    return GradientNoise(count, ratio)


def _compute_ratio(mean_square: float, square_of_mean: float, count: int, uses_all_samples: bool) -> float | None:
    """Compute M from the mean of ||g||^2 and the squared norm of the mean g over `count` samples."""
    # If the samples are drawn at random, their noise inflates the square of their mean; that part is subtracted.
    signal = square_of_mean if uses_all_samples else (count * square_of_mean - mean_square) / (count - 1)
    return mean_square / signal - 1 if signal > mean_square / count / 4 else None
