"""Compute the averaged model of a run: the mean of the nodes' parameters and of their running statistics.

Arguments are given by hosted node. The hosted nodes are those of this process: one on a rank, and all in a simulator.
"""

from collections.abc import Mapping, Sequence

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


def average_buffers(
    driver: Driver, buffers: Mapping[int, Mapping[str, Tensor]], hub: int | None = None
) -> dict[str, Tensor]:
    """Return the means of the floating-point buffers over all nodes, by name. All nodes call this together.

    If the model has no such buffers, nothing is sent.

    Args:
        buffers: the buffers of each hosted node, by name.
        hub: the node that is a hub, if any. A hub trains nothing, so its running statistics are left out.
    """
    means: dict[str, Tensor] = {}
    first_buffers = buffers[driver.hosted_nodes[0]]
    floating = {name: buffer for name, buffer in first_buffers.items() if buffer.is_floating_point() and buffer.numel()}
    for dtype in dict.fromkeys(buffer.dtype for buffer in floating.values()):
        names = [name for name, buffer in floating.items() if buffer.dtype == dtype]
        vectors = {node: _flatten_buffers(node_buffers, names) for node, node_buffers in buffers.items()}
        weights = None
        if hub is not None:
            weights = {node: 0.0 if node == hub else 1.0 for node in buffers}
            vectors = {node: vector * weights[node] for node, vector in vectors.items()}
        mean = average_vectors(driver, vectors, weights)
        parts = mean.split([floating[name].numel() for name in names])  # type: ignore[no-untyped-call]
        means |= {name: part.view_as(floating[name]).to(dtype) for name, part in zip(names, parts, strict=True)}
    return means


def to_summation_dtype(tensor: Tensor) -> Tensor:
    """Return the tensor in float32 at least: a sum over many nodes would lose bits or overflow in a smaller dtype."""
    return tensor.to(torch.promote_types(tensor.dtype, torch.float32))


def load_buffers(module: nn.Module, values: Mapping[str, Tensor]) -> None:
    """Overwrite the buffers of a module that `values` names."""
    buffers = dict(module.named_buffers())
    for name, tensor in values.items():
        buffers[name].copy_(tensor)


def _flatten_buffers(buffers: Mapping[str, Tensor], names: Sequence[str]) -> Tensor:
    return torch.cat([to_summation_dtype(buffers[name].detach().reshape(-1)) for name in names])
