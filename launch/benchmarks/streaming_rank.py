"""One rank of `launch.benchmarks.streaming`: it runs a list of wrapped loops, and writes what each has taken."""

import ctypes
import gc
import json
import os
import re
import socket
import sys
import time
import warnings
from math import isqrt
from pathlib import Path
from threading import Thread
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn

import decentral
from decentral.integrations.loop import job

BARE_TCP = "bare TCP"
"""Name of the loop that only sends `parameters` bytes."""


class Loop(NamedTuple):
    """A loop to measure: for `seconds` after a warm-up, or `steps` of them if nodes wait for each other."""

    name: str
    algorithm: dict[str, Any] | None  # None for a loop that is not wrapped
    parameters: int
    sleep_s: float
    seconds: float = 0.0
    steps: int = 0
    warm_up_s: float = 0.0


class Meter:
    """Reads the counts of a loop so far; `other_cpu_s` is all processor time but that of the loop's own work."""

    def __init__(self, optimizer: Any) -> None:
        self.steps, self._settling_s = 0, 0.0
        self._node = optimizer._replica.node if hasattr(optimizer, "inner") else None
        self._optimizer, self._bytes_of_average = optimizer, 0.0
        if self._node is not None and hasattr(getattr(self._node.state, "mixer", None), "averages"):
            mixer, size = self._node.algorithm.parts[1], len(self._node.x)
            members, bits = len(mixer.streams[0].members), mixer.streams[0].bits
            self._bytes_of_average = 2 * (1 - 1 / members) * size / len(mixer.split_model(size)) * bits / 8
            self._node.register_effect_hook(self._time_effect)

    def _time_effect(self, perform: Any, effect: object) -> object:
        began_s = time.thread_time()
        answer = perform(effect)
        self._settling_s += time.thread_time() - began_s
        return answer

    def read(self) -> dict[str, float]:
        sent = decentral.stats(self._optimizer)["bytes_sent"] if self._node else 0
        averages = self._node.state.mixer.averages if self._node and self._bytes_of_average else None
        return {
            "seconds": time.perf_counter(),
            "steps": self.steps,
            "sent_bytes": sent,
            "averaged_bytes": sent if averages is None else averages * self._bytes_of_average,
            "other_cpu_s": time.process_time() - time.thread_time() + self._settling_s,
        }


def measure(loop: Loop) -> dict[str, float]:
    """Return the differences of a `Meter`, and by how much the resident memory has grown at its peak."""
    resident_bytes = reset_peak()
    torch.manual_seed(0)
    width = isqrt(loop.parameters)
    model: nn.Module = nn.Sequential(nn.Linear(width, width), nn.ReLU(), nn.Linear(width, 1))
    optimizer: torch.optim.Optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
    if loop.algorithm is not None:
        model, optimizer = decentral.wrap(model, optimizer, algorithm=loop.algorithm)
    torch.manual_seed(decentral.rank())
    meter = Meter(optimizer)

    def train(seconds: float, steps: int) -> dict[str, float]:
        end_s, last = time.perf_counter() + seconds, meter.steps + steps
        while meter.steps < last or time.perf_counter() < end_s:
            padded_s = time.perf_counter() + loop.sleep_s
            optimizer.zero_grad()
            model(torch.randn(2 if loop.sleep_s else 32, width)).square().mean().backward()
            time.sleep(max(padded_s - time.perf_counter(), 0))
            optimizer.step()
            meter.steps += 1
        return meter.read()

    dist.barrier()
    before = train(loop.warm_up_s, 1)
    after = train(loop.seconds, loop.steps)
    peak_bytes = read_status("VmHWM") - resident_bytes
    if loop.algorithm is not None:
        job.get_session().find_wrapped(model).close("it is measured")
    return {key: after[key] - before[key] for key in after} | {"peak_bytes": peak_bytes}


def measure_tcp(nbytes: int) -> dict[str, float]:
    """Send and receive so many bytes between two ranks over a bare socket, with nothing else running."""
    address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]) + 1
    server = socket.create_server(address) if dist.get_rank() == 0 else None
    dist.barrier()
    with server.accept()[0] if server else socket.create_connection(address) as connection:
        block, blocks = bytearray(1 << 20), nbytes >> 20
        sender = Thread(target=lambda: [connection.sendall(block) for _ in range(blocks)])
        began_s, used_s = time.perf_counter(), time.process_time()
        sender.start()
        for _ in range(blocks):
            connection.recv_into(block, flags=socket.MSG_WAITALL)
        sender.join()
        seconds, other_cpu_s = time.perf_counter() - began_s, time.process_time() - used_s
    return {"seconds": seconds, "sent_bytes": blocks << 20, "other_cpu_s": other_cpu_s}


def reset_peak() -> int:
    """Give free memory back to the kernel, which then forgets the peak; return the resident bytes."""
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    Path("/proc/self/clear_refs").write_text("5")
    return read_status("VmRSS")


def read_status(key: str) -> int:
    return 1024 * int(re.findall(rf"{key}:\s*(\d+)", Path("/proc/self/status").read_text())[0])


def main(folder: Path) -> None:
    rank, cores = int(os.environ["RANK"]), sorted(os.sched_getaffinity(0))
    if int(os.environ["WORLD_SIZE"]) <= len(cores):
        os.sched_setaffinity(0, {cores[rank]})
    warnings.simplefilter("ignore")
    decentral.init()
    # All ranks draw the same first model, whose copy would take most of the time on these links.
    job.get_session()._copy_first_model = lambda *_: None  # type: ignore[method-assign]
    measure(Loop("loads and compiles all code", {"name": "streaming"}, 100_000, 0.01, steps=5))
    loops = [Loop(*fields) for fields in json.loads((folder / "loops.json").read_text())]
    found = [measure_tcp(loop.parameters) if loop.name == BARE_TCP else measure(loop) for loop in loops]
    (folder / f"{rank}.json").write_text(json.dumps(found))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
