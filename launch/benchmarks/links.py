"""Encrypted TCP against gloo, in the network lab: `python -m launch.benchmarks.links`, as root.

One host sends messages of 1 MB to another, over each transport in turn, while a thread on each host computes in torch.
docs/results/overhead.md has the table.
"""

import json
import subprocess
import sys
from collections import deque
from dataclasses import replace
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from threading import Event, Thread
from time import clock_gettime, monotonic, process_time, pthread_getcpuclockid

import torch

from decentral.config import Transport
from decentral.config.shipped import find_shipped_folder
from decentral.experiment.report.console import print_table
from decentral.runtime.launch.launchers.detection import detect_launcher
from decentral.runtime.launch.world import World
from decentral.runtime.transport.links import Link, Wait

MESSAGE_BYTES, IN_FLIGHT, REPETITIONS, TIMEOUT_S = 1_000_000, 24, 3, 120.0
NETWORKS = {  # the options of the lab, and the seconds of a turn
    "unlimited": ([], 2.0),
    "100 Mbit/s": (["--rate=100mbit", "--burst=6ms"], 2.0),
    "1 Gbit/s": (["--rate=1gbit", "--burst=6ms"], 2.0),
    "500 Mbit/s, 50 ms": (["--rate=500mbit", "--latency=50ms"], 5.0),
    "500 Mbit/s, 50 ms, 0.1 % loss": (["--rate=500mbit", "--latency=50ms", "--loss=0.1%"], 5.0),
}
TRANSPORTS = "gloo", "tcp"
_LAST = 255


def compute_until(is_over: Event) -> None:
    layer, inputs = torch.nn.Linear(256, 256), torch.randn(64, 256)
    while not is_over.is_set():
        layer(inputs).square().mean().backward()


def wait_until_sent(wait: Wait | None) -> None:
    if wait is not None:
        wait(TIMEOUT_S)


def send_for(link: Link, seconds: float) -> None:
    """Send for some seconds, with no more in flight than the last second has carried; then wait for the receiver."""
    frame = torch.zeros(MESSAGE_BYTES, dtype=torch.uint8)
    deadline = monotonic() + seconds
    waits: deque[Wait | None] = deque()
    finished: deque[float] = deque()
    while monotonic() < deadline:
        waits.append(link.send(frame))
        while len(waits) > min(IN_FLIGHT, len(finished) + 1):
            wait_until_sent(waits.popleft())
            finished.append(monotonic())
        while finished and finished[0] < monotonic() - 1:
            finished.popleft()
    waits.append(link.send(torch.full((8,), _LAST, dtype=torch.uint8)))
    link.release(link.receive(MESSAGE_BYTES))
    for wait in waits:
        wait_until_sent(wait)


def receive_all(link: Link) -> list[float]:
    """Return the time at which each message has arrived."""
    times = []
    while int((frame := link.receive(MESSAGE_BYTES))[0]) != _LAST:
        link.release(frame)
        times.append(monotonic())
    link.release(frame)
    wait_until_sent(link.send(torch.zeros(8, dtype=torch.uint8)))
    return times


def compute_mbit_s(times: list[float]) -> float:
    """Return the rate after the first third of the messages, in which TCP speeds up."""
    steady = times[len(times) // 3 :]
    return 8e-6 * MESSAGE_BYTES * (len(steady) - 1) / (steady[-1] - steady[0])


def run_rank(folder: Path, seconds: float) -> None:
    launched = detect_launcher()
    assert launched is not None
    world = World.join(launched, Transport(), 2, 0)
    links = {}
    for epoch, name in enumerate(TRANSPORTS):
        connector = replace(world, transport=Transport(name=name)).build_connector(epoch)
        (links[name],) = connector.connect([1 - world.rank]).by_neighbor.values()
        links[name].deepen(MESSAGE_BYTES, IN_FLIGHT)
    is_over = Event()
    (training := Thread(target=compute_until, args=(is_over,))).start()
    training_clock = pthread_getcpuclockid(training.ident or 0)
    turns: dict[str, list[tuple[list[float] | None, float]]] = {name: [] for name in TRANSPORTS}
    for name in TRANSPORTS * REPETITIONS:
        before_s = process_time() - clock_gettime(training_clock)
        times = receive_all(links[name]) if world.rank else send_for(links[name], seconds)
        turns[name].append((times, process_time() - clock_gettime(training_clock) - before_s))
    is_over.set()
    training.join()
    (folder / f"{world.rank}.json").write_text(json.dumps(turns))


def measure(options: list[str], seconds: float) -> list[str]:
    """Return the Mbit/s of each transport, and the milliseconds of a processor that both ends take for a MB."""
    lab = [sys.executable, str(find_shipped_folder("launch") / "netlab"), "run", "--hosts=2", *options]
    rank = ["--env", "OMP_NUM_THREADS=1", "--end-together", "--", sys.executable, "-m", f"{__package__}.links"]
    with TemporaryDirectory() as folder:
        subprocess.run([*lab, *rank, "rank", folder, str(seconds)], check=True)
        sender, receiver = (json.loads(Path(folder, f"{rank}.json").read_text()) for rank in range(2))
    rates, costs = [], []
    for name in TRANSPORTS:
        by_turn = sorted(compute_mbit_s(times) for times, _ in receiver[name])
        rates.append(f"{median(by_turn):.0f} ({by_turn[0]:.0f}-{by_turn[-1]:.0f})")
        used_s = sum(used_s for _, used_s in (*sender[name], *receiver[name]))
        costs.append(f"{1e3 * used_s / sum(len(times) for times, _ in receiver[name]):.2f}")
    return [*rates, *costs]


if __name__ == "__main__":
    if sys.argv[1:2] == ["rank"]:
        run_rank(Path(sys.argv[2]), float(sys.argv[3]))
    else:
        rows = [(name, *measure(*network)) for name, network in NETWORKS.items()]
        print_table(("link", *(f"{name}, {unit}" for unit in ("Mbit/s", "CPU ms per MB") for name in TRANSPORTS)), rows)
