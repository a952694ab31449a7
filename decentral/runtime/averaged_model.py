"""The averaged model of a run: the mean of the nodes' parameters and of their running statistics."""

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

    `averaged_model` is that of the last evaluation, in the process that recorded it; None if the plain mean of the
    nodes' models is the same, bit for bit. `transport` names what carried the run's messages; None in a simulator.
    """

    averaged_model: StateDict | None = None
    transport: str | None = None


def keep_state_dict(module: nn.Module) -> StateDict:
    """Return a module's tensors on the CPU; only buffers are copied, so nothing may write to its parameters' memory."""
    state = module.state_dict(keep_vars=True)
    return {
        name: each.detach().to("cpu", copy=not isinstance(each, nn.Parameter)).contiguous()
        for name, each in state.items()
    }


def average_vectors(
    driver: Driver, vectors: Mapping[int, Tensor], weights: Mapping[int, float] | None = None
) -> Tensor:
    """Return `driver.mean`, plus the mean of the deviations from it: equal numbers then keep all their bits."""
    first = next(iter(vectors.values()))
    if len(pieces := split_large(first)) == 1:
        return _average(driver, vectors, weights)
    mean = torch.empty_like(first)
    progress = ProgressLines("averaging the models")
    for piece in pieces:
        progress.show(piece.start / len(first))
        mean[piece] = _average(driver, {node: vector[piece] for node, vector in vectors.items()}, weights)
    return mean


def _average(driver: Driver, vectors: Mapping[int, Tensor], weights: Mapping[int, float] | None) -> Tensor:
    mean = driver.mean(vectors, weights)
    rests = {node: vector - (mean if weights is None else mean * weights[node]) for node, vector in vectors.items()}
    return mean.add_(driver.mean(rests, weights).nan_to_num_(0, 0, 0))  # an attention mask has infinite numbers


def average_buffers(
    driver: Driver, buffers: Mapping[int, Mapping[str, Tensor]], hub: int | None = None
) -> dict[str, Tensor]:
    """Return the means of the floating-point buffers over all nodes, by name; all nodes call this together.

    Args:
        driver: not called if there are no such buffers.
        buffers: of each hosted node, by name.
        hub: None without one; it trains nothing, so its running statistics are left out.
    """
    found: dict[str, Tensor] = {}
    floating = {name: b for name, b in buffers[driver.hosted_nodes[0]].items() if b.is_floating_point() and b.numel()}
    for dtype in dict.fromkeys(buffer.dtype for buffer in floating.values()):
        names = [name for name, buffer in floating.items() if buffer.dtype == dtype]
        vectors = {node: _flatten_buffers(own, names) for node, own in buffers.items()}
        weights = None
        if hub is not None:
            weights = {node: float(node != hub) for node in buffers}
            vectors = {node: vector * weights[node] for node, vector in vectors.items()}
        mean = average_vectors(driver, vectors, weights)
        parts = mean.split([floating[name].numel() for name in names])  # type: ignore[no-untyped-call]
        found |= {name: part.view_as(floating[name]).to(dtype) for name, part in zip(names, parts, strict=True)}
    return found


def to_summation_dtype(tensor: Tensor) -> Tensor:
    """Return the tensor in float32 at least: a sum over many nodes would lose bits or overflow in a smaller dtype."""
    return tensor.to(torch.promote_types(tensor.dtype, torch.float32))


def load_buffers(module: nn.Module, values: Mapping[str, Tensor]) -> None:
    """Overwrite the buffers of a module that `values` names."""
    own = dict(module.named_buffers())
    for name, tensor in values.items():
        own[name].copy_(tensor)


def _flatten_buffers(own: Mapping[str, Tensor], names: Sequence[str]) -> Tensor:
    return torch.cat([to_summation_dtype(own[name].detach().reshape(-1)) for name in names])
