"""Compute the averaged model of a run: the mean of the nodes' parameters. `common_buffers.py` has its buffers.

Arguments are given by hosted node. The hosted nodes are those of this process: one on a rank, and all in a simulator.
"""

from collections.abc import Mapping

import torch
from torch import Tensor, nn

from decentral.runtime.drivers.driver import Driver
from decentral.runtime.health.progress_lines import ProgressLines
from decentral.runtime.pieces import split_large

StateDict = dict[str, Tensor]
"""Parameters and buffers on the CPU, under the module's names."""


class TrainedModules(dict[int, nn.Module]):
    """The trained modules of the hosted nodes, by node.

    Attributes:
        averaged_model: the averaged model of the last evaluation, in the process that recorded it. It is None if the
            plain mean of the nodes' models has the same bits.
        transport: name of the transport that carried the run's messages; None in a simulator.
        cpu_wait: the highest share of the training time in which a node waited for a core; None in a simulator.
    """

    averaged_model: StateDict | None = None
    transport: str | None = None
    cpu_wait: float | None = None


def keep_state_dict(module: nn.Module) -> StateDict:
    """Return a module's parameters and buffers on the CPU.

    Buffers are copied. Parameters that are on the CPU already are not, so they must not change while the result is in
    use.
    """
    state = module.state_dict(keep_vars=True)
    return {
        name: tensor.detach().to("cpu", copy=not isinstance(tensor, nn.Parameter)).contiguous()
        for name, tensor in state.items()
    }


def average_vectors(
    driver: Driver, vectors: Mapping[int, Tensor], weights: Mapping[int, float] | None = None
) -> Tensor:
    """Return the mean of all nodes' vectors. All nodes call this together.

    Unlike with `driver.mean` alone, a number that is the same on all nodes keeps all its bits: the mean deviation from
    a first mean is added to that mean. A large vector is averaged piece by piece.

    Args:
        vectors: a vector `(d,)` of each hosted node. With `weights`, it must already be multiplied by its weight.
        weights: the weight of each hosted node; None for equal weights.
    """
    first = next(iter(vectors.values()))
    pieces = split_large(first, driver.get_piece_device(first))
    if len(pieces) == 1:
        return _average(driver, vectors, weights)
    mean = torch.empty_like(first)
    progress = ProgressLines("averaging the models")
    for piece in pieces:
        progress.show(piece.start / len(first))
        mean[piece] = _average(driver, {node: vector[piece] for node, vector in vectors.items()}, weights)
    return mean


def _average(driver: Driver, vectors: Mapping[int, Tensor], weights: Mapping[int, float] | None) -> Tensor:
    mean = driver.mean(vectors, weights)
    if weights is None:
        deviations = {node: vector - mean for node, vector in vectors.items()}
    else:
        deviations = {node: vector - mean * weights[node] for node, vector in vectors.items()}
    # The deviation of an infinite number, as in an attention mask, is NaN.
    correction = driver.mean(deviations, weights).nan_to_num_(0, 0, 0)
    return mean.add_(correction)


def to_summation_dtype(tensor: Tensor) -> Tensor:
    """Return the tensor in float32 at least: a sum over many nodes would lose bits or overflow in a smaller dtype."""
    return tensor.to(torch.promote_types(tensor.dtype, torch.float32))


def load_buffers(module: nn.Module, values: Mapping[str, Tensor]) -> None:
    """Overwrite the buffers of a module that `values` names."""
    buffers = dict(module.named_buffers())
    for name, tensor in values.items():
        buffers[name].copy_(tensor)
