"""The section `clock:`, virtual time of simulated runs: durations, lost messages, stragglers and crashes."""

from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field

from decentral.config.matrix_source import MatrixSource
from decentral.config.networks import Bandwidth, Decimal, GraphName, Latency, LinkSettings, LinkValues, Preset
from decentral.config.section import ByName, NameShorthand, Section


class ConstantTime(Section):
    """Every gradient takes its node's `gradient_s`."""

    name: Literal["constant"] = "constant"


class LogNormalTime(Section):
    """Log-normal times with mean `gradient_s`."""

    name: Literal["log-normal"]
    sigma: float = Field(0.5, gt=0, le=5)
    """Standard deviation of the logarithm."""


class ExponentialTime(Section):
    """A minimum time plus an exponential one; `gradient_s` is the mean of the sum."""

    name: Literal["exponential"]
    least: float = Field(0.0, ge=0, lt=1)
    """Minimum time, as a fraction of the mean."""


class TwoSpeedTime(Section):
    """Most gradients take `gradient_s`; a random fraction takes `slowdown` times longer."""

    name: Literal["two-speed"]
    slowdown: float = Field(10.0, gt=1)
    """Factor by which a slow gradient takes longer."""
    share: float = Field(0.1, gt=0, lt=1)
    """Fraction of gradients that are slow."""


class TraceTime(Section):
    """Measured times in seconds, one line per gradient. The file repeats."""

    name: Literal["trace"]
    file: Path
    """Table without a header; each line has one number for all nodes, or one for each node."""


ComputeTime = Annotated[
    ConstantTime | LogNormalTime | ExponentialTime | TwoSpeedTime | TraceTime, ByName, NameShorthand
]


class Interval(Section):
    """A node, and when it is slow or down: once, from `from_s` to `until_s`, or at random intervals."""

    node: int = Field(ge=0)
    """Index of the node."""
    from_s: float = Field(0.0, ge=0)
    """Earliest start, in seconds."""
    until_s: float | None = Field(None, gt=0)
    """End, in seconds; null for never."""
    every_s: float | None = Field(None, gt=0)
    """Mean seconds from the end of one interval to the next, drawn at random; null for one interval that starts at
    from_s."""
    lasting_s: float | None = Field(None, gt=0)
    """Mean length of an interval in seconds, drawn at random; required with every_s."""


class SlowTime(Interval):
    """A node that slows down or pauses during an interval."""

    slowdown: float | None = Field(None, gt=1)
    """Factor by which gradients take longer; null pauses the node."""
    cpu: float | None = Field(None, ge=0.01, lt=1)
    """Fraction of one CPU core, instead of `slowdown` and the interval. Needs root on Linux. A simulated node is 1/cpu
    times slower."""


class Crash(Interval):
    """A node that is down: its current work is lost, and messages to it arrive when it rejoins.

    With `transport.survive`, synchronous gossip continues without the node, which rejoins with a neighbor's model.
    """

    rejoin: Literal["own", "neighbor"] = "own"
    """State with which the node rejoins: its own or, for asynchronous methods, the model of the neighbor with the most
    steps, which is charged all bytes of the transfer."""


class LinkTime(LinkValues):
    """Latency, bandwidth and message loss of one link, in both directions."""

    loss: float | None = Field(None, ge=0, le=0.9)
    """Fraction of messages that are lost; by default `clock.loss`."""


class RealSize(Section):
    """The larger, GPU-trained model that the simulated model represents."""

    parameters: float = Field(ge=1, le=1e13)
    """Number of trained parameters, such as 1e9."""
    gradient_s: float = Field(gt=0)
    """Its seconds per gradient on the fastest node. Its CPU times are scaled by the clock's gradient time divided by
    this one."""
    cores: float = Field(1.0, gt=0, le=8)
    """CPU cores that each node has free for communication."""


class Clock(LinkSettings):
    """Virtual time of simulated runs. Work without a key here takes no time. Random times depend only on the seed."""

    gradient_s: float | list[float] = Field(0.01)
    """Seconds per gradient; a list has one number for each node."""
    batch_size: int | None = Field(None, ge=1)
    """If set, `gradient_s` applies to this batch size, and other sizes take proportional time."""
    varies: ComputeTime = ConstantTime()
    """Distribution of gradient times."""
    stragglers: list[SlowTime] = Field([])
    """Nodes that are slower, once or at random intervals."""
    crashes: list[Crash] = Field([])
    """Nodes that are down, once or at random intervals."""
    network: GraphName = None
    """Which pairs of nodes have a link: `all-pairs`, `graph` for the edges of the experiment's `topology`, or another
    topology. Other traffic is routed over these links. The default is `graph` if all edges have a bandwidth and this
    section gives no bandwidth or latency, else `all-pairs`."""
    latency_s: Latency = 0.001
    """One-way latency of each link, in seconds or as 10ms."""
    rate_bit_s: Bandwidth = 1e9
    """Bandwidth of each link in each direction, in bits per second or as 100mbit; null for no limit."""
    node_rate_bit_s: Bandwidth = None
    """Bandwidth of each node's uplink, which all its links share; null for no limit."""
    rates: MatrixSource | None = None
    """Matrix of bandwidths such as 100mbit, or its CSV file: a row for each sender, a column for each receiver. The
    diagonal gives the nodes' uplinks; a single value sets all uplinks. An empty cell takes the value of the opposite
    direction, or else that of the keys above, which must be given if a file has such cells."""
    latencies: MatrixSource | None = None
    """Matrix of one-way latencies such as 10ms, or its CSV file, in the same form; or one value for all links."""
    decimal: Decimal = None
    """Decimal separator of these files, if their numbers are ambiguous, like 1,250."""
    preset: Preset | None = None
    """A built-in network; `rates` and `latencies` override its values."""
    links: list[LinkTime] = Field([])
    """Overrides for individual links."""
    all_reduce: Literal["ring", "fastest"] = "ring"
    """All-reduce algorithm of centralized methods and of the final average. ring: as in gloo. fastest: the best of a
    ring, recursive halving, and sending over all links at once, with the slowest node as a leaf if that is faster. If
    `network` is a graph, the all-reduce uses spanning trees."""
    buckets: int = Field(20, ge=1)
    """Equal buckets in which centralized methods send during the backward pass. The default is as for 124 M parameters;
    a model that fits into one bucket has 1 on real processes."""
    real_size: RealSize | None = None
    """A larger model, whose CPU time and memory limits apply to asynchronous streams."""
    loss: float = Field(0.0, ge=0, le=0.9)
    """Fraction of messages and acknowledgments that each link loses; lost messages are resent. All-reduces lose
    nothing."""
    retransmit_s: float = Field(0.05, gt=0)
    """Seconds after which a lost message is sent again; must exceed the time of a message and its acknowledgment."""
    starving: int = Field(1000, ge=1)
    """The run fails if a node waits without a step while the nodes take this many steps on average."""
    log: bool = False
    """Whether to write each gradient, message and step with its time to `events.jsonl` in the run folder."""
    replay: Path | None = None
    """Event log to replay; it overrides all times above."""

    @property
    def is_steady(self) -> bool:
        """Whether equal rounds take equally long."""
        return self.varies.name == "constant" and not (self.stragglers or self.crashes or self.loss or self.replay)
