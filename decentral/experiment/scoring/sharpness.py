"""Sharpness of the training loss at the averaged model, by Hutchinson's estimate: tr(H C) = E z^T H z if E z z^T = C.

With H_i the Hessian of node i's loss at the averaged model xbar, on its fixed sample, and H their mean over n nodes:

    tr H         z has independent signs. Each node draws its own, for its H_i.
    tr(H Xi)     Xi = 1/n sum_j (x_j - xbar)(x_j - xbar)^T;  z = 1/sqrt(n) sum_j s_j (x_j - xbar) with signs s_j.

The averaged model of gossip descends on the loss plus tr(H Xi) / 2, to second order in the models' differences (Zhu et
al. 2023, arXiv:2306.02913). Over the probes, the s_j of a node are a row of a Hadamard matrix times one random sign.
The terms of two nodes with different rows then cancel, so that tr(H Xi) is exact for up to `PROBES` nodes.

A probe is one vector z. All signs are fixed by the seed, so rounds and methods are compared on the same probes.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from itertools import chain
from math import sqrt
from threading import Lock
from time import perf_counter

import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel

from decentral.config.user_code import describe_error
from decentral.errors import ConfigError
from decentral.experiment.results.paired_ratio import to_finite
from decentral.experiment.scoring.diagnostics import draw_fixed_sample
from decentral.experiment.tasks.task import Task
from decentral.interface.local_problem import LossFunction, use_evaluation_mode
from decentral.interface.sample_weights import split_batch
from decentral.runtime.drivers.driver import Driver
from decentral.seeding import build_generator

PROBES = 16
"""Number of Hessian-vector products that a node computes for each of the two traces; a power of 2."""
MEMORY_FACTOR = 4
"""Memory allowed for a Hessian-vector product, as a multiple of the memory for a gradient on the same samples."""

_KERNEL_LOCK = Lock()  # torch's choice of kernels holds for the whole process, and nodes may be threads


def measure_sharpness(
    task: Task, driver: Driver, module: nn.Module, average: Tensor, models: Mapping[int, Tensor], patience: float
) -> dict[str, float | None]:
    """Estimate tr H and tr(H Xi), and return them as fields of an evaluation; all processes call this together.

    Args:
        module: the averaged model, whose parameters are `average: (d,)`.
        models: the model `(d,)` of each hosted node.
        patience: how long to wait for other nodes, as a multiple of the time that this process has needed.

    Raises:
        ConfigError: the model or the loss has no second derivative.
    """
    living_before = driver.living_nodes
    signs = {node: _draw_node_signs(task.seed, node) for node in models}
    deviations = [
        driver.mean({node: (x - average).mul_(signs[node][probe]) for node, x in models.items()})
        * sqrt(len(living_before))
        for probe in range(PROBES)
    ]
    began = perf_counter()
    traces = {node: _estimate_traces(task, node, module, deviations) for node in models}
    rows = driver.gather(traces, patience * (perf_counter() - began))
    living = driver.living_nodes
    trace, weighted = (sum(rows[node][column] for node in living) / len(living) for column in range(2))
    # If a node has failed meanwhile, the probes are of different sets of nodes.
    sharpness = to_finite(weighted) if living == living_before else None
    return {"hessian_trace": to_finite(trace), "consensus_sharpness": sharpness}


def _estimate_traces(task: Task, node: int, module: nn.Module, deviations: list[Tensor]) -> list[float]:
    """Estimate tr H_i and tr(H_i Xi) of one node; `deviations` are the probes `(d,)` for tr(H_i Xi)."""
    size = task.pass_size
    if size <= min(task.batch_sizes):  # only a small model takes more than a batch in one pass
        size = max(size // MEMORY_FACTOR, 1)
    trace = 0.0
    weighted = 0.0
    for inputs, targets, share in split_batch(task.data.loss, *draw_fixed_sample(task, node), size):
        directions = chain(_draw_directions(task.seed, node, deviations[0]), deviations)
        curvatures = compute_curvatures(module, task.data.loss, inputs, targets, directions)
        trace += share * sum(curvatures[:PROBES]) / PROBES
        weighted += share * sum(curvatures[PROBES:]) / PROBES
    return [trace, weighted]


def compute_curvatures(
    module: nn.Module, loss: LossFunction, inputs: Tensor, targets: Tensor, directions: Iterable[Tensor]
) -> list[float]:
    """Compute z^T H z for each direction z `(d,)`, with H the Hessian of the mean loss on samples, in evaluation mode.

    Raises:
        ConfigError: the model or the loss has no second derivative.
    """
    parameters = [parameter for parameter in module.parameters() if parameter.requires_grad]

    def differentiate(value: Tensor, *, twice: bool = False) -> Tensor:
        parts = torch.autograd.grad(value, parameters, retain_graph=True, create_graph=twice, materialize_grads=True)
        return torch.cat([part.reshape(-1) for part in parts])

    try:
        with _allow_second_derivatives(module, inputs.device):
            gradient = differentiate(loss(module(inputs), targets), twice=True)
            if not gradient.requires_grad:  # the loss is linear
                return [0.0 for _ in directions]
            return [float(differentiate(gradient @ z) @ z) for z in directions]
    except RuntimeError as error:
        raise ConfigError(
            f"sharpness needs second derivatives of the model, which failed: {describe_error(error)}; remove "
            "sharpness from diagnostics",
            ("diagnostics",),
        ) from error


@contextmanager
def _allow_second_derivatives(module: nn.Module, device: torch.device) -> Iterator[None]:
    """Use evaluation mode, and turn off fused attention and cuDNN, whose kernels can lack second derivatives."""
    without_cudnn = torch.backends.cudnn.flags(enabled=False) if device.type == "cuda" else nullcontext()
    with _KERNEL_LOCK, sdpa_kernel(SDPBackend.MATH), without_cudnn, use_evaluation_mode(module):
        yield


def _draw_node_signs(seed: int, node: int) -> list[int]:
    """Return a node's sign s_j for each probe: its row of a Hadamard matrix, times one random sign."""
    flip = int(build_generator(seed, node, "sharpness sign").integers(2))
    return [(-1) ** (flip + (node & probe).bit_count()) for probe in range(PROBES)]


def _draw_directions(seed: int, node: int, like: Tensor) -> Iterator[Tensor]:
    """Yield a node's probes for tr H_i: vectors of independent signs, with the length, type and device of `like`."""
    generator = build_generator(seed, node, "sharpness directions")
    for _ in range(PROBES):
        yield torch.from_numpy(2 * generator.integers(2, size=len(like), dtype="int8") - 1).to(like)
