"""`schedule: auto`: the nodes time their first steps, and agree on the pace that should be fastest to a loss.

Those steps each end with a whole pass in 2 bits, so the passes themselves measure the links. The largest times then
spread from neighbor to neighbor, and every node makes the same choice from the same integers. Speed to a loss is the
share of steps, which follows from the times, multiplied by what a sample teaches, which is fitted to small tasks.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import chain, combinations
from operator import sub
from statistics import median
from typing import NamedTuple

import networkx as nx
import torch

from decentral.algorithms.streaming.groups import Stream, color_streams
from decentral.algorithms.streaming.pass_schedule import PassPace
from decentral.compression.stream_codes import CODES
from decentral.interface.peer import Exchange, ExchangeMessages, Payload, Peer, Ticket
from decentral.primitives.quantizer import BLOCK

WARMUP_STEPS = 8
"""The steps before the choice."""
TIMED_STEPS = 5
"""The last ones of them, which count. The earlier ones compile, allocate memory and open TCP's windows."""
LATENCY_PROBES = 3
"""The number of small exchanges, whose median time is the latency."""
EFFICIENCY_BY_BITS = {2: 0.9, 4: 1.0}
"""The sample efficiency of each number of bits that the nodes may choose. 2 bits lose most on non-IID data."""
PASS_COST = 0.5
"""What each further step of a pass adds to the mean age of the other nodes' steps in a model."""
DELAY_COST = 3.0
"""What each step of delay adds to that age; fitted."""
AGE_POWER = 0.3
"""A sample teaches (1 + age) to the power of minus this. 8 nodes with IID data fit 0.22; the rest is caution."""
FITTED_NODES = 8
"""The age counts in proportion to the nodes, and fully with this many. Fewer than half as many count as half."""
FITTED_MOMENTUM = 0.8
"""Below this outer momentum the age counts twice: a second step of a pass costs Muon 10 %, and SGD and Adam 5 %."""
MOST_WORK_SHARE = 0.25
"""The share of a step up to which work on messages counts. A tiny model would else get long passes on any link."""
_NANOSECONDS = 10**9


class MeasuredTimes(NamedTuple):
    """What all nodes know of their first steps."""

    step_s: float  # of the slowest node, without its pass
    wait_s: float  # what a pass adds by waiting for the links
    latency_s: float  # of a message without numbers
    work_s: float = 0.0  # what a pass adds by encoding, sending and adding


@dataclass(slots=True)
class StepTimer:
    """The times of a node's first steps. To take them, the host waits for the model's device."""

    # For each step, three times since the end of the last: to its pass, to its end without waits, and to its end.
    steps_s: list[tuple[float, float, float]] = field(default_factory=list)
    step_began_s: float = 0.0
    pass_began_s: float = 0.0
    waited_s: float = 0.0  # in the present pass

    async def begin_pass(self, peer: Peer, device: torch.device) -> None:
        """Record the beginning of the pass with which a step ends."""
        self.pass_began_s = await _read_clock(peer, device)
        self.waited_s = 0.0

    async def collect(self, peer: Peer, device: torch.device, ticket: Ticket) -> Mapping[int, Payload]:
        """Collect an exchange, and count the time as a wait."""
        began_s = await _read_clock(peer, device)
        received = await peer.collect(ticket)
        self.waited_s += await _read_clock(peer, device) - began_s
        return received

    async def end_step(self, peer: Peer, device: torch.device) -> bool:
        """Record the end of a step, and return whether it was the last one before the choice."""
        now_s = await _read_clock(peer, device)
        local_s = max(self.pass_began_s - self.step_began_s, 0.0)  # a resumed run has another clock
        whole_s = local_s + now_s - self.pass_began_s
        self.steps_s.append((local_s, whole_s - self.waited_s, whole_s))
        self.step_began_s = now_s
        return len(self.steps_s) == WARMUP_STEPS

    async def agree(self, peer: Peer, device: torch.device, streams: tuple[Stream, ...]) -> MeasuredTimes:
        """Return the same times at all ranks of all nodes, which call this together."""
        graph = nx.empty_graph(peer.nodes)
        graph.add_edges_from(pair for stream in streams for pair in combinations(stream.members, 2))
        neighbors = tuple(sorted(graph[peer.node]))
        hops = 2 * nx.eccentricity(graph, 0)  # at least the diameter
        # A node also waits for slower nodes, which no pace would change. So each time counts at the slowest node.
        largest_s = await _spread_largest(peer, neighbors, hops, [*chain(*self.steps_s[-TIMED_STEPS:])])
        local_s, busy_s, whole_s = (largest_s[column::3] for column in range(3))
        probes_s = []
        for _ in range(LATENCY_PROBES):
            began_s = await _read_clock(peer, device)
            await _spread_largest(peer, neighbors, 1, [0.0])
            probes_s.append(await _read_clock(peer, device) - began_s)
        (latency_s,) = await _spread_largest(peer, neighbors, hops, [median(probes_s)])
        wait_s = median(map(sub, whole_s, busy_s))
        return MeasuredTimes(median(local_s), wait_s, latency_s, median(map(sub, busy_s, local_s)))


async def _read_clock(peer: Peer, device: torch.device) -> float:
    if device.type not in ("cpu", "meta"):
        torch.accelerator.current_stream(device).synchronize()
    return await peer.now()


async def _spread_largest(peer: Peer, neighbors: tuple[int, ...], hops: int, seconds: list[float]) -> list[float]:
    """Return the largest value of each of some times, among all ranks of the nodes that are up to `hops` away."""
    largest = torch.tensor([round(peer.max_over_ranks(time_s) * _NANOSECONDS) for time_s in seconds], device="cpu")
    for _ in range(hops):
        received = await Exchange(ExchangeMessages.broadcast((largest,), neighbors, neighbors))
        largest = torch.stack([largest, *(payload[0] for payload in received.values())]).amax(0)
    return [nanoseconds / _NANOSECONDS for nanoseconds in largest.tolist()]


def choose_pace(times: MeasuredTimes, streams: tuple[Stream, ...], outer_momentum: float) -> PassPace:
    """Return the pace that should be fastest to a loss. A simulation without a clock keeps that of the first steps."""
    if not times.step_s:
        return PassPace()
    colors = len(color_streams(streams))
    nodes = len({node for stream in streams for node in stream.members})
    widths = [*EFFICIENCY_BY_BITS] if any(stream.adapts for stream in streams) else [PassPace().bits]
    age_factor = max(nodes / FITTED_NODES, 0.5) * (2 if outer_momentum < FITTED_MOMENTUM else 1)

    def find_fastest(paces: Iterable[PassPace], times: MeasuredTimes) -> PassPace:
        return max(
            paces, key=lambda pace: estimate_share(pace, times, colors) * estimate_efficiency(pace, colors, age_factor)
        )

    # More bits never lengthen a pass: that would cost sample efficiency on all data, and they gain only on some.
    timings = [PassPace(*timing) for timing in _iterate_timings(colors)]
    fastest = find_fastest(timings, times)
    if find_fastest(timings, times._replace(work_s=0.0)) != PassPace():  # the links alone are too slow for each step
        return fastest
    return find_fastest((fastest._replace(bits=bits) for bits in widths), times)


def _iterate_timings(colors: int) -> Iterator[tuple[int, int]]:
    """Yield the values of `pass_steps` and `delay` among which the nodes choose."""
    counts = sorted({round(1.2**power) for power in range(32)})
    yield from ((count, 0) for count in counts)
    for delay in (1, 2, 4, 6, 8, 12, 16, 24, 32, 48, 64):
        yield from ((sections * delay, delay) for sections in range(colors, colors + 16))


def estimate_share(pace: PassPace, times: MeasuredTimes, colors: int) -> float:
    """Return the share of their time in which nodes would train at a pace, if the streams have so many colors."""
    latencies_s = min(2 * colors * times.latency_s, times.wait_s)
    widening = CODES[pace.bits].count_bytes(BLOCK) / CODES[PassPace().bits].count_bytes(BLOCK)
    work_s = min(times.work_s, MOST_WORK_SHARE * times.step_s)
    # The links were also busy during an unknown part of the work, so further bits are charged for half of it.
    bytes_s = times.wait_s - latencies_s + (widening - 1) * (times.wait_s + work_s / 2)
    step_s = times.step_s + times.work_s - work_s
    if not pace.delay:
        return step_s / (step_s + (work_s + bytes_s + latencies_s) / pace.pass_steps)
    busy_s = step_s + work_s / pace.pass_steps
    sections = pace.pass_steps // pace.delay
    one_way_s = (bytes_s / sections + latencies_s / colors) / 2
    offers_s = max(one_way_s, pace.delay // 2 * busy_s)
    replies_s = max(one_way_s, (pace.delay - pace.delay // 2) * busy_s)
    return pace.delay * step_s / (offers_s + replies_s)


def estimate_efficiency(pace: PassPace, colors: int, age_factor: float) -> float:
    """Return the sample efficiency of a pace, relative to an exact average after each step."""
    age = PASS_COST * (pace.pass_steps - 1) + DELAY_COST * colors * pace.delay
    return float(EFFICIENCY_BY_BITS[pace.bits] / (1 + age * age_factor) ** AGE_POWER)


def describe_choice(pace: PassPace, times: MeasuredTimes, warmup: int) -> str:
    """Return the line that tells the choice, its reason, and the fixed schedule that repeats the run."""
    options = {"pass_steps": pace.pass_steps}
    options |= {key: value for key, value in pace._asdict().items() if value != getattr(PassPace(), key)}
    if pace != PassPace():
        options["warmup"] = warmup
    written = ", ".join(f"{key}: {value}" for key, value in options.items())
    period = "each step" if pace.pass_steps == 1 else f"every {pace.pass_steps} steps"
    choice = f"{period}, in the background" if pace.delay else f"right after {period}"
    reason = (
        f"a step takes {times.step_s:.3g} s, a sync {times.work_s:.2g} s of work and {times.wait_s:.2g} s of waiting"
    )
    return (
        f"`schedule: auto` averages the model {choice} ({reason if times.step_s else 'the run has no clock'}); "
        f"`schedule: {{{written}}}` repeats this run"
    )
