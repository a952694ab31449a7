"""Keeps the nodes' buffers together, for `decentral.wrap` and for experiments. Methods exchange only parameters.

    buffers                              in training                          in the averaged model
    running statistics, as BatchNorm's   each node's own, since none is read  the mean of all nodes
    others, such as a codebook           node 0's, after each round           those of one node

The mean of two codebooks is no codebook, so DDP too copies the buffers of its first rank. Buffers that are not in the
module's `state_dict` are caches, and stay as they are. So do those that the module tells DDP to ignore.

Arguments are given by hosted node. All nodes make the calls together.
"""

from collections.abc import Collection, Mapping, Sequence
from zlib import crc32

import torch
from torch import Tensor, nn

from decentral.interface.algorithm import Algorithm
from decentral.patches.torch_names import NormBase
from decentral.runtime.averaged_model import average_vectors, to_summation_dtype
from decentral.runtime.bitwise_equality import to_bytes
from decentral.runtime.drivers.driver import Driver
from decentral.runtime.initial_model import broadcast_copies
from decentral.runtime.shards import get_shard

CHECK_EVERY = 256
"""Rounds between two comparisons of values that nodes have in common."""

NamedBuffers = Mapping[str, Tensor]


def is_check_due(count: int) -> bool:
    """Return whether nodes compare values after so many rounds. The first ones are checked at each power of two."""
    return count & (count - 1) == 0 or count % CHECK_EVERY == 0


def list_statistics(module: nn.Module, ignored: Collection[str]) -> list[str]:
    """Return the names of a module's running statistics, without the counts of batches."""
    return [
        name
        for name, buffer in module.named_buffers()
        if name not in ignored and buffer.is_floating_point() and isinstance(_get_owner(module, name), NormBase)
    ]


def list_copied(module: nn.Module, ignored: Collection[str]) -> list[str]:
    """Return the names of the buffers that nodes take from one node."""
    names = []
    for name, buffer in module.named_buffers():
        owner = _get_owner(module, name)
        is_cache = name.rpartition(".")[2] in owner._non_persistent_buffers_set
        is_plain = not (buffer.is_sparse or buffer.is_meta) and get_shard(buffer) is buffer
        if is_plain and not (is_cache or name in ignored or isinstance(owner, NormBase)):
            names.append(name)
    return names


def read_buffers(module: nn.Module, names: Sequence[str]) -> dict[str, Tensor]:
    """Return some buffers as they are now, since a forward pass may replace them; an empty one if it is gone."""
    buffers = dict(module.named_buffers(remove_duplicate=False)) if names else {}
    return {name: buffers[name] if name in buffers else torch.empty(0, device="cpu") for name in names}


def _get_owner(module: nn.Module, name: str) -> nn.Module:
    return module.get_submodule(name.rpartition(".")[0])


def compute_checksum(buffer: Tensor) -> int:
    """Return a checksum of a buffer's values."""
    return crc32(to_bytes(buffer.detach().contiguous()).numpy().data)


def _select_different(driver: Driver, buffers: Mapping[int, NamedBuffers], names: Sequence[str]) -> list[str]:
    """Return the names of the buffers whose values differ between the living nodes, but whose shapes do not."""
    if not names:
        return []

    def summarize(named: NamedBuffers) -> list[float]:
        shapes = [crc32(repr((named[name].shape, named[name].dtype)).encode()) for name in names]
        return [*shapes, *(compute_checksum(named[name]) for name in names)]

    rows = driver.gather({node: summarize(named) for node, named in buffers.items()})
    counts = [len(set(column)) for column in zip(*(rows[node] for node in driver.living_nodes), strict=True)]
    return [name for place, name in enumerate(names) if counts[place] == 1 and counts[len(names) + place] > 1]


def merge_buffers(
    driver: Driver,
    buffers: Mapping[int, NamedBuffers],
    averaged: Sequence[str],
    copied: Sequence[str],
    weights: Mapping[int, float] | None = None,
) -> dict[str, Tensor]:
    """Return the buffers of the averaged model by name, without those of `copied` that are equal on all nodes.

    Args:
        averaged: names of the buffers whose mean is taken.
        copied: names of the buffers that are taken from the first node with the largest weight.
        weights: how much each hosted node has trained; None if all count equally.
    """
    merged = _average(driver, buffers, averaged, weights)
    if different := _select_different(driver, buffers, copied):
        rows = driver.gather({node: [weights[node] if weights else 1.0] for node in buffers})
        source = max(driver.living_nodes, key=lambda node: rows[node][0])
        # Unlike a broadcast, a mean may have any source, also after failures. It keeps bytes exactly.
        own_bytes = {node: _join_bytes(named, different) * (node == source) for node, named in buffers.items()}
        sent = driver.mean(own_bytes, {node: float(node == source) for node in buffers})
        if source in driver.living_nodes:
            examples = [next(iter(buffers.values()))[name] for name in different]
            parts = sent.to(torch.uint8).split_with_sizes([example.nbytes for example in examples])
            for name, example, part in zip(different, examples, parts, strict=True):
                merged[name] = part.clone().view(example.dtype).view(example.shape)
    return merged


def _join_bytes(buffers: NamedBuffers, names: Sequence[str]) -> Tensor:
    """Return the bytes of some buffers as one vector of float32."""
    return torch.cat([buffers[name].detach().contiguous().reshape(-1).view(torch.uint8) for name in names]).float()


def _average(
    driver: Driver, buffers: Mapping[int, NamedBuffers], names: Sequence[str], weights: Mapping[int, float] | None
) -> dict[str, Tensor]:
    """Return the means of some buffers. Those of one dtype travel as one vector."""
    means: dict[str, Tensor] = {}
    first = next(iter(buffers.values()))
    for dtype in dict.fromkeys(first[name].dtype for name in names if first[name].numel()):
        part_names = [name for name in names if first[name].dtype == dtype]
        vectors = {}
        for node, named in buffers.items():
            vector = torch.cat([to_summation_dtype(named[name].detach().reshape(-1)) for name in part_names])
            vectors[node] = vector * weights[node] if weights else vector
        parts = average_vectors(driver, vectors, weights).split_with_sizes([first[name].numel() for name in part_names])
        means |= {name: part.view(first[name].shape).to(dtype) for name, part in zip(part_names, parts, strict=True)}
    return means


def may_lose_nodes(driver: Driver) -> bool:
    """Return whether the run goes on if a node fails."""
    return driver.find_component(driver.hosted_nodes[0]) is not None


def can_broadcast(driver: Driver, algorithm: Algorithm) -> bool:
    """Return whether all nodes take each round together, and may use whatever node 0 has computed from its samples.

    torch's DDP broadcasts buffers itself.
    """
    is_together = not (algorithm.is_asynchronous or algorithm.works_on_request or may_lose_nodes(driver))
    has_one_model = algorithm.communicates and algorithm.has_averaged_model and not algorithm.allows_different_models
    return is_together and has_one_model and not (algorithm.uses_torch_ddp or algorithm.is_private or algorithm.liars)


class BufferBroadcast:
    """Gives all nodes node 0's buffers after each round in which the method averages; see `can_broadcast`.

    Only buffers that have been found to differ are sent, so a constant mask costs a rare comparison.
    """

    def __init__(
        self, driver: Driver, algorithm: Algorithm, modules: Mapping[int, nn.Module], ignored: Collection[str]
    ) -> None:
        every = getattr(algorithm.stepping_method, "every", 1)
        self._every = every if isinstance(every, int) else 1
        self._driver = driver
        self._modules = modules
        self._names = list_copied(next(iter(modules.values())), ignored)
        self._different: set[str] = set()
        self._count = 0

    def see_round(self, completed: int) -> None:
        """Copy the buffers if that is due after so many rounds."""
        if not self._names or completed % self._every:
            return
        self._count += 1
        is_due = is_check_due(self._count)
        if not (is_due or self._different):
            return
        buffers = {node: read_buffers(module, self._names) for node, module in self._modules.items()}
        if is_due:
            unknown = [name for name in self._names if name not in self._different]
            self._different.update(_select_different(self._driver, buffers, unknown))
        copies = [tuple(named[name].detach() for named in buffers.values()) for name in sorted(self._different)]
        broadcast_copies(self._driver, [tensors for tensors in copies if tensors[0].numel()])
