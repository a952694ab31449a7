"""Short measurements of this machine for `step_time.py`: the speed of memory, of sockets, and of a training step."""

import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from math import ceil
from statistics import median
from threading import Thread
from time import perf_counter

import torch

from decentral.experiment.prediction.step_time import Machine
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.runtime.launch.process_settings import count_cores

_SMALLEST_BYTES = 1 << 16
_LARGEST_BYTES = 1 << 26
_LOOPBACK_BYTES = 1 << 24
_CHUNK_BYTES = 1 << 18
_REPETITIONS = 5


def probe_machine(ranks: int, threads: int, model_bytes: int, alone: bool) -> Machine:
    """Measure the rates of memory and of sockets that each rank gets while all ranks on this machine are at work.

    Args:
        ranks: number of ranks on this machine.
        threads: threads of each rank.
        model_bytes: size of the vectors that will be mixed; small vectors stay in a cache, and so are faster.
        alone: True if this process measures for all ranks; False if each rank measures at the same time.
    """
    at_once = min(ranks, count_cores()) if alone else 1
    share = at_once / ranks if alone else 1.0
    return Machine(
        memory_bytes_s=share * _measure_concurrently(at_once, lambda: _measure_memory_bytes_s(model_bytes)),
        loopback_bytes_s=share * _measure_concurrently(at_once, _measure_loopback_bytes_s),
        spare_core=ranks * threads < count_cores(),
    )


def measure_step_seconds(prepared: PreparedRun) -> float:
    """Measure the median time of one step without communication: gradient and local optimizer."""
    node = prepared.task.groups[0].nodes[0] if prepared.task.groups else 0  # a node with the largest model
    x = prepared.task.initial_vector()
    objective = replace(prepared.task, batch_policy=None).build_objective(node)
    local = prepared.optimizer_factory.bind(x, objective.layout)
    times = []
    for _ in range(2 + _REPETITIONS):
        began = perf_counter()
        objective.begin_step()
        local.step(objective.gradient(x).gradient)
        times.append(perf_counter() - began)
    return median(times[2:])  # the first two steps are a warm-up


def _measure_concurrently(count: int, measure: Callable[[], float]) -> float:
    """Call `measure` in `count` threads at the same time, and return the mean of the results."""
    with ThreadPoolExecutor(count) as pool:
        return sum(pool.map(lambda _: measure(), range(count))) / count


def _measure_memory_bytes_s(model_bytes: int) -> float:
    """Measure the bytes read and written per second when one vector is copied into another."""
    size = min(max(model_bytes, _SMALLEST_BYTES), _LARGEST_BYTES)
    source = torch.ones(size, dtype=torch.uint8, device="cpu")
    target = torch.empty(size, dtype=torch.uint8, device="cpu")
    copies = ceil(_LARGEST_BYTES / size)
    times = []
    for _ in range(1 + _REPETITIONS):
        began = perf_counter()
        for _ in range(copies):
            target.copy_(source)
        times.append(perf_counter() - began)
    return 2 * size * copies / median(times[1:])


def _measure_loopback_bytes_s() -> float:
    """Measure the bytes per second that this process sends to itself through TCP while it receives as many."""
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as near:
        far, caller = server.accept()
        while caller != near.getsockname():  # another process has found the port
            far.close()
            far, caller = server.accept()
        with far:
            times = [_time_transfer(near, far) for _ in range(1 + _REPETITIONS)]
    return _LOOPBACK_BYTES / median(times[1:])


def _time_transfer(near: socket.socket, far: socket.socket) -> float:
    """Return the seconds that it takes to send `_LOOPBACK_BYTES` from `near` to `far`."""
    outgoing = memoryview(bytes(_LOOPBACK_BYTES))
    incoming = memoryview(bytearray(_CHUNK_BYTES))
    began = perf_counter()
    sending = Thread(target=near.sendall, args=(outgoing,))
    sending.start()
    left = _LOOPBACK_BYTES
    while left:
        left -= far.recv_into(incoming, min(left, _CHUNK_BYTES))
    sending.join()
    return perf_counter() - began
