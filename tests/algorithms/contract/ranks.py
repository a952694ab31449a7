"""Ranks as threads: each with its own links over loopback gloo, all in the test's process. Seconds, not minutes."""

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import cache, partial
from traceback import format_exception
from typing import Any, TypeVar

from torch.distributed import HashStore, Store

from decentral.config import Transport
from decentral.config.transports import TRANSPORTS
from decentral.runtime.launch.world import World
from decentral.runtime.transport.gpu.streams import BlockingStream
from decentral.runtime.transport.media.gloo import create_gloo_device, create_gloo_group
from decentral.runtime.transport.media.process_group_links import Backend
from decentral.runtime.transport.tcp.addresses import LOOPBACK, Place
from decentral.runtime.transport.tcp.own_port import OwnPort

T = TypeVar("T")


_TESTED_APART = ("auto", "tcp", "mpi")
"""`auto` only chooses among the others, the tests of survival run over `tcp`, and `mpi` needs processes of mpirun."""

WIRES = tuple("colored" if name == "nccl" else name for name in TRANSPORTS if name not in _TESTED_APART)
"""The transports over which every method must give the same bits as in lockstep; a new line of `TRANSPORTS` enters by
itself. `colored` stands in for NCCL: the same links, over a gloo group that blocks."""


def spread_over_wires(cases: Sequence[T]) -> list[tuple[T, str]]:
    """Return pairs of a case and a wire, as few as have every case and every wire."""
    return [(cases[turn % len(cases)], WIRES[turn % len(WIRES)]) for turn in range(max(len(cases), len(WIRES)))]


@cache
def _get_device() -> Any:
    """Return the device that all tests share. Each device has a thread that polls, also after its test."""
    return create_gloo_device(None, one_machine=True)


def _gloo_group(device: Any, store: Store, rank: int, size: int, connect_s: float) -> Any:
    return create_gloo_group(store, rank, size, device, connect_s)


def on_ranks(
    nodes: int, work: Callable[[World], T], timeout_s: float = 20.0, wire: str = "gloo", survive: bool = False
) -> list[T]:
    """`work(world)` on each of `nodes` ranks at once, linked by one of WIRES; their results in order of ranks."""
    store = HashStore()
    store.set_timeout(timedelta(seconds=max(timeout_s, 60)))  # or the test would time out, and hide a rank's error
    name = "nccl" if wire == "colored" else wire
    transport = Transport(name=name, timeout_s=timeout_s, connect_timeout_s=timeout_s, survive=survive)
    device = _get_device()
    engine = Backend("gloo, colored", partial(_gloo_group, device), BlockingStream()) if wire == "colored" else None
    ports = [OwnPort(Place(LOOPBACK), store) for _ in range(nodes)]
    worlds = [World(rank, nodes, store, device, transport, ports[rank], backend=engine) for rank in range(nodes)]
    with ThreadPoolExecutor(nodes) as pool:
        futures = [pool.submit(work, world) for world in worlds]
    errors = {rank: error for rank, future in enumerate(futures) if (error := future.exception()) is not None}
    for rank, error in list(errors.items())[1:]:  # the error that is raised may only follow from another rank's
        errors[min(errors)].add_note(f"rank {rank} failed too:\n{''.join(format_exception(error))}")
    return [future.result() for future in futures]
