"""How the ranks of a bare hook agree on their trees, by DDP's process group alone. All ranks call each function."""

import json
from collections.abc import Callable
from math import nan
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from decentral.errors import ConfigError
from decentral.runtime.trees.group_lanes import transfer_batch
from decentral.topology.trees.packing import Packing
from decentral.topology.trees.routes import Routes


def check_same_settings(group: Any, device: torch.device, settings: str) -> None:
    """Raise the same ConfigError on all ranks unless all describe their settings alike."""
    texts = _gather_texts(group, device, settings)
    for rank, text in enumerate(texts):
        if text != texts[0]:
            raise ConfigError(
                f"found a TreeState of {text} on rank {rank}, and of {texts[0]} on rank 0; required: the same on all "
                "ranks; pass the same graph and bits on every rank, and give a random graph a seed"
            )


def agree_on_packing(group: Any, device: torch.device, routes: Routes, ranks_per_node: int) -> Packing:
    """Return the trees that rank 0 packs, after the first ranks of the nodes have probed their links if they must."""
    if routes.needs_probes:
        routes = _probe_routes(group, device, routes, ranks_per_node)
    return Packing.parse(_broadcast_text(group, device, routes.packing.to_json() if group.rank() == 0 else ""))


def _probe_routes(group: Any, device: torch.device, routes: Routes, ranks_per_node: int) -> Routes:
    from decentral.runtime.transport.probes import list_partners, measure_link, select_pairs

    nodes = len(routes.graph)
    node, index = divmod(group.rank(), ranks_per_node)
    measured = []
    for other in list_partners(select_pairs(range(nodes), routes.graph), node) if index == 0 else ():
        link = _GroupLink(group, other * ranks_per_node, device)
        rate, round_trip_s = measure_link(link, int(other < node), timeout_s=0.0)
        if node < other:
            measured.append((node, other, rate, round_trip_s / 2))
    rates, latencies = np.full((2, nodes, nodes), nan)
    for text in _gather_texts(group, device, json.dumps(measured)):
        for first, second, rate, latency_s in json.loads(text):
            rates[first, second] = rates[second, first] = rate
            latencies[first, second] = latencies[second, first] = latency_s
    return routes.with_probes(rates, latencies)


class _GroupLink:
    """What a probe needs of a link, over a process group. It waits as long as the group does."""

    def __init__(self, group: Any, rank: int, device: torch.device) -> None:
        self._group = group
        self._rank = rank
        self._device = device

    def start_exchange(self, outgoing: Tensor | None, incoming: int, overlapped: bool) -> Callable[[float], Tensor]:  # noqa: ARG002
        frame = torch.empty(incoming, dtype=torch.uint8, device=self._device)
        sends = [] if outgoing is None else [(self._rank, outgoing.to(self._device))]
        transfer_batch(self._group, sends, [(self._rank, frame)] if incoming else [])
        frame[:1].cpu()  # waits for a GPU
        return lambda _: frame

    def release(self, frame: Tensor) -> None:
        """Leave the frame to the garbage collector."""


def _gather_texts(group: Any, device: torch.device, text: str) -> list[str]:
    encoded = text.encode()
    length = torch.tensor([len(encoded)], device=device)
    dist.all_reduce(length, dist.ReduceOp.MAX, group)
    own = _to_tensor(encoded.ljust(int(length)), device)
    rows = [torch.empty_like(own) for _ in range(group.size())]
    dist.all_gather(rows, own, group)
    return [_to_text(row).rstrip() for row in rows]


def _broadcast_text(group: Any, device: torch.device, text: str) -> str:
    encoded = text.encode()
    length = torch.tensor([len(encoded)], device=device)
    dist.broadcast(length, group=group, group_src=0)
    content = _to_tensor(encoded.ljust(int(length)), device)
    dist.broadcast(content, group=group, group_src=0)
    return _to_text(content)


def _to_tensor(encoded: bytes, device: torch.device) -> Tensor:
    return torch.frombuffer(bytearray(encoded), dtype=torch.uint8).to(device)


def _to_text(content: Tensor) -> str:
    return content.cpu().numpy().tobytes().decode()
