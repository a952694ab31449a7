"""Predict the time of a step from the bytes of a dry run and the known rates of a link and a machine.

The symbols are:

    S   bytes of a frame                          M   bytes of the model
    r   receivers of an exchange                  n   number of nodes
    s   sources of an exchange                    B   rate of the link in each direction
    d   max(r, s)                                 a   one-way latency of the link
    f   distinct messages of an exchange          m   rate of the machine's memory
    h   `ALL_REDUCE_LATENCIES`                    l   rate at which the machine copies through a socket

An operation takes time on the wire, time for latency, and time for mixing, which passes over memory:

    exchange       wire max(d S / B, d S / l), latency a, mixing ((2 f + s) S + 2 M) / m
    all-reduce     2 (n-1) hops, wire c = max(M / (n B), M / (n l)) and latency max(h a - c / 2, 0) each,
                   mixing (4 + 3 (n-1)/n) M / m
    DDP            the same, bucket by bucket behind the backward pass
    gather         n-1 hops, wire c = max(S / B, S / l) and latency max(h a - c / 2, 0) each,
                   mixing ((2 + 4 n) S + 2 M) / m

A hop of gloo's all-reduce or gather takes h one-way latencies, for its rendezvous, while half of the next piece is
sent. An exchange is hidden as far as it overlaps with gradients computed between its beginning and its end; if all
cores are busy, copying takes time from the computation and hides nothing.

Ranks that share memory need no wire. Their all-reduce takes (5 + 1/n) M / m, and their gather ((4 + 3 n) S + 2 M) / m.

Not included: lost packets, jitter, waits of ranks for each other, encoding and decoding of compressed messages, and the
slow start of a TCP connection that was idle for longer than its timeout, at least 0.2 s.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import astuple, dataclass, replace

from decentral.runtime.drivers.dry_run import AllReduceRecord, ExchangeRecord, RoundRecord
from decentral.runtime.simulator.buckets import BACKWARD_SHARE

TCP_GOODPUT = 0.956  # share of a link's rate that is left for data in TCP segments of 1500-byte packets
CORE_BOUND_SHARE = 0.9  # a measured throughput below this share of a link's rate for data was limited by the cores
# One-way latencies per hop of gloo's all-reduce, two of them for its rendezvous; measured with 4 kB at 10 ms. In whole
# steps of four hosts at 10 ms, hops took 2.2 in an all-reduce of 19 kB, and 2.4 in a gather of 0.3 kB.
ALL_REDUCE_LATENCIES = 2.9
BUCKETS_AT_ONCE = 2  # number of all-reduces that torch's gloo groups perform at a time, each in a thread
FIRST_BUCKET_BYTES = 1 << 20  # DDP closes its first bucket of gradients once the bucket holds this many bytes
BUCKET_BYTES = 25 << 20  # the same limit for each further bucket


@dataclass(frozen=True)
class Link:
    """The network link of each host, which is the same in both directions."""

    rate_bit_s: float | None  # None: no limit
    latency_s: float = 0.0  # one way, from host to host
    carried_bytes_s: float | None = None  # measured with all hosts sending at once; None: not measured

    @property
    def goodput_bytes_s(self) -> float:
        """Rate at which the link carries data."""
        carried = math.inf if self.carried_bytes_s is None else self.carried_bytes_s
        return min(carried, self._nominal_goodput_bytes_s)

    @property
    def is_core_bound(self) -> bool:
        """Whether the measured throughput was limited by the hosts' cores, not by the link's rate."""
        return self.goodput_bytes_s < CORE_BOUND_SHARE * self._nominal_goodput_bytes_s

    @property
    def _nominal_goodput_bytes_s(self) -> float:
        return math.inf if self.rate_bit_s is None else TCP_GOODPUT * self.rate_bit_s / 8


@dataclass(frozen=True)
class Machine:
    """The rates that one rank gets from its host while all ranks on the host are at work."""

    memory_bytes_s: float  # read and written, together
    loopback_bytes_s: float  # sent through a TCP socket, while as much is received
    spare_core: bool = True  # whether a core is free to copy during the computation


@dataclass(frozen=True)
class Setting:
    """Conditions under which a method runs.

    Args:
        nodes: number of nodes.
        model_bytes: size of the flat parameter vector.
        compute_s: time of one step without communication, with all ranks at work.
        link: link of each host; None if all nodes are on one host.
        shares_memory: whether ranks on one host read each other's messages in place.
    """

    nodes: int
    model_bytes: int
    compute_s: float
    machine: Machine
    link: Link | None = None
    shares_memory: bool = True

    @property
    def needs_no_wire(self) -> bool:
        """Whether all ranks read each other's messages in place."""
        return self.link is None and self.shares_memory


@dataclass(frozen=True)
class Prediction:
    """Predicted seconds of one step, by part."""

    compute_s: float = 0.0
    wire_s: float = 0.0
    latency_s: float = 0.0
    mixing_s: float = 0.0  # passes over memory that communication needs
    hidden_s: float = 0.0  # part of wire_s and latency_s that overlaps with the computation

    @property
    def communication_s(self) -> float:
        """Seconds of communication, hidden or not."""
        return self.wire_s + self.latency_s + self.mixing_s

    @property
    def step_s(self) -> float:
        """Seconds of the whole step, in which hidden communication does not count."""
        return self.compute_s + self.communication_s - self.hidden_s

    @property
    def efficiency(self) -> float:
        """Share of the step that is spent on computation; 1 for an empty step."""
        return self.compute_s / self.step_s if self.step_s else 1.0


def average_predictions(steps: Sequence[Prediction]) -> Prediction:
    """Return the mean of the predictions of several steps, part by part."""
    return Prediction(*(sum(part) / len(steps) for part in zip(*map(astuple, steps), strict=True)))


def predict_rounds(nodes: Iterable[Sequence[RoundRecord]], setting: Setting) -> Prediction:
    """Predict the mean step of a method.

    Args:
        nodes: for each of one or several nodes, the rounds of its dry run. In each round the slowest node counts.
    """
    nodes = [*nodes]
    rounds = [[_predict_round(record, setting) for record in records] for records in zip(*nodes, strict=True)]
    slowest = [max(costs, key=lambda cost: cost.step_s) for costs in rounds]
    mean = average_predictions(slowest)
    wire_s = max(_predict_background(records, setting) for records in nodes)
    hidden_s = min(mean.hidden_s + wire_s * (1 - _predict_copying_share(setting)), mean.compute_s)
    return replace(mean, wire_s=mean.wire_s + wire_s, hidden_s=hidden_s) if wire_s else mean


def _predict_background(records: Sequence[RoundRecord], setting: Setting) -> float:
    """Return the seconds per round on the wire of the exchanges that outlive the round in which they began.

    The result is the time for the mean traffic of the busier direction. If an exchange is due after so few gradients
    that it needs more time per gradient, the result is that time.
    """
    lasting = [exchange for record in records for exchange in record.exchanges if exchange.outlives_round]
    if not lasting or setting.needs_no_wire:
        return 0.0
    sent = sum(exchange.receivers * exchange.frame_bytes for exchange in lasting)
    received = sum(exchange.sources * exchange.frame_bytes for exchange in lasting)
    mean_s = _predict_transfer(max(sent, received) / len(records), setting)
    per_gradient_s = [
        sum(_predict_exchange(exchange, setting)) / exchange.overlapped_gradients
        for exchange in lasting
        if exchange.overlapped_gradients
    ]
    return max([mean_s, *per_gradient_s])


def predict_ddp(tensors: Sequence[int], setting: Setting) -> Prediction:
    """Predict the step of DDP.

    Args:
        tensors: bytes of each parameter, in the model's order.
    """
    if setting.nodes == 1:
        return Prediction(setting.compute_s)
    backward_s = BACKWARD_SHARE * setting.compute_s
    reductions = [AllReduceRecord(size, setting.nodes) for size in ddp_bucket_sizes(tensors)]
    wire_s = sum(_predict_all_reduce(reduced, setting)[0] for reduced in reductions)
    mixing_s = sum(_predict_summing(reduced, setting) for reduced in reductions)
    alone_s = _predict_reduction_end(reductions, 0.0, setting)  # if no backward pass hid any of the reductions
    after_backward_s = _predict_reduction_end(reductions, backward_s, setting) - backward_s
    exposed_s = max(after_backward_s, _predict_copying_share(setting) * wire_s)
    return Prediction(setting.compute_s, wire_s, alone_s - wire_s, mixing_s, max(alone_s - exposed_s, 0.0))


def _predict_reduction_end(buckets: Sequence[AllReduceRecord], backward_s: float, setting: Setting) -> float:
    """Return the seconds from the beginning of a backward pass until the last of its buckets is reduced."""
    total = sum(bucket.vector_bytes for bucket in buckets)
    ready_s = 0.0  # when the backward pass has filled the bucket
    wire_free_s = 0.0  # when the wire has carried all buckets so far
    ends = [0.0] * BUCKETS_AT_ONCE  # when each all-reduce ends, and so frees its thread
    for bucket in buckets:
        wire_s, latency_s = _predict_all_reduce(bucket, setting)
        ready_s += backward_s * bucket.vector_bytes / total
        wire_free_s = max(ready_s, wire_free_s) + wire_s
        begin_s = max(ready_s, ends[-BUCKETS_AT_ONCE])
        ends.append(max(wire_free_s, begin_s + wire_s + latency_s))
    return max(ends)


def ddp_bucket_sizes(tensors: Sequence[int]) -> list[int]:
    """Return the bytes of DDP's buckets, first to last: whole gradients in the order of the backward pass."""
    closed = []
    filling = 0
    limit = FIRST_BUCKET_BYTES
    for size in reversed(tensors):
        filling += size
        if filling >= limit:
            closed.append(filling)
            filling = 0
            limit = BUCKET_BYTES
    return [*closed, filling] if filling else closed


def _predict_round(record: RoundRecord, setting: Setting) -> Prediction:
    """Predict one round of one node. Exchanges that outlive the round count only with their mixing."""
    byte_s = 1 / setting.machine.memory_bytes_s
    compute_s = record.gradients * setting.compute_s
    wire_s = latency_s = mixing_s = hidden_s = 0.0
    for exchange in record.exchanges:
        if not (exchange.receivers or exchange.sources):
            continue
        wire, latency = (0.0, 0.0) if exchange.outlives_round else _predict_exchange(exchange, setting)
        touched = (2 * exchange.distinct_messages + exchange.sources) * exchange.frame_bytes + 2 * setting.model_bytes
        overlapped = record.gradients if exchange.overlapped_gradients is None else exchange.overlapped_gradients
        hidden_s += min(wire * (1 - _predict_copying_share(setting)) + latency, overlapped * setting.compute_s)
        wire_s += wire
        latency_s += latency
        mixing_s += touched * byte_s
    for reduced in record.all_reduces:
        wire, latency = _predict_all_reduce(reduced, setting)
        mixing_s += _predict_summing(reduced, setting)
        wire_s += wire
        latency_s += latency
    for gathered in record.gathers:
        wire, latency = _predict_hops(gathered.nodes - 1, gathered.frame_bytes, setting)
        frames = 4 + 3 * gathered.nodes if setting.needs_no_wire else 2 + 4 * gathered.nodes
        touched = frames * gathered.frame_bytes + 2 * setting.model_bytes
        wire_s += wire
        latency_s += latency
        mixing_s += touched * byte_s
    return Prediction(compute_s, wire_s, latency_s, mixing_s, min(hidden_s, compute_s))


def _predict_exchange(exchange: ExchangeRecord, setting: Setting) -> tuple[float, float]:
    """Return an exchange's seconds on the wire, and its seconds of latency."""
    if setting.needs_no_wire:
        return 0.0, 0.0
    busier = max(exchange.receivers, exchange.sources)
    latency_s = setting.link.latency_s if setting.link else 0.0
    return _predict_transfer(busier * exchange.frame_bytes, setting), latency_s


def _predict_all_reduce(reduced: AllReduceRecord, setting: Setting) -> tuple[float, float]:
    """Return an all-reduce's seconds on the wire, and its seconds of latency."""
    return _predict_hops(2 * (reduced.nodes - 1), reduced.vector_bytes / reduced.nodes, setting)


def _predict_hops(hops: int, size: float, setting: Setting) -> tuple[float, float]:
    """Return the seconds on the wire, and of latency, of `hops` hops on gloo's ring with `size` bytes each."""
    if setting.needs_no_wire:
        return 0.0, 0.0
    wire_s = _predict_transfer(size, setting)
    waited_s = ALL_REDUCE_LATENCIES * setting.link.latency_s if setting.link else 0.0
    return hops * wire_s, hops * max(waited_s - wire_s / 2, 0.0)


def _predict_transfer(size: float, setting: Setting) -> float:
    """Return the seconds in which a node sends `size` bytes and receives as many."""
    link_s = size / setting.link.goodput_bytes_s if setting.link else 0.0
    return max(size / setting.machine.loopback_bytes_s, link_s)


def _predict_summing(reduced: AllReduceRecord, setting: Setting) -> float:
    """Return the seconds of an all-reduce's passes over memory: into its buffer, out of it, and for its sums."""
    if reduced.nodes == 1:
        return 0.0
    passes = 5 + 1 / reduced.nodes if setting.needs_no_wire else 4 + 3 * (reduced.nodes - 1) / reduced.nodes
    return passes * reduced.vector_bytes / setting.machine.memory_bytes_s


def _predict_copying_share(setting: Setting) -> float:
    """Return the share of the time on the wire in which this rank's core copies instead of computing."""
    if setting.machine.spare_core:
        return 0.0
    if setting.link is None or setting.link.is_core_bound:
        return 1.0
    return min(setting.link.goodput_bytes_s / setting.machine.loopback_bytes_s, 1.0)
