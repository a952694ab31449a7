"""The section `clock:`, virtual time of simulated runs: durations, lost messages, stragglers and crashes."""

from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field

from decentral.config.matrix_source import MatrixSource
from decentral.config.networks import Bandwidth, GraphName, Latency, LinkSettings, LinkValues, Preset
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
    """Minimum time, as a share of the mean."""


class TwoSpeedTime(Section):
    """Most gradients take `gradient_s`; random ones take `slowdown` times longer."""

    name: Literal["two-speed"]
    slowdown: float = Field(10.0, gt=1)
    """Factor by which a slow gradient takes longer."""
    share: float = Field(0.1, gt=0, lt=1)
    """Share of slow gradients."""


class TraceTime(Section):
    """Measured times from a text file of seconds, one line for each gradient, repeated from the top at its end."""

    name: Literal["trace"]
    file: Path
    """Text file; each line has one number for all nodes, or one for each node, separated by commas."""


ComputeTime = Annotated[
    ConstantTime | LogNormalTime | ExponentialTime | TwoSpeedTime | TraceTime, ByName, NameShorthand
]


class Interval(Section):
    """A node, and when it is slow or down: once, from `from_s` to `until_s`, or at random intervals."""

    node: int = Field(ge=0)
    """Number of the node."""
    from_s: float = Field(0.0, ge=0)
    """Earliest beginning, in seconds."""
    until_s: float | None = Field(None, gt=0)
    """End, in seconds; null for never."""
    every_s: float | None = Field(None, gt=0)
    """Mean seconds from the end of one interval to the next, drawn at random; null for one interval from from_s on."""
    lasting_s: float | None = Field(None, gt=0)
    """Mean length of an interval in seconds, drawn at random; required with every_s."""


class SlowTime(Interval):
    """A straggler, whose gradients take longer or stop during the interval."""

    slowdown: float | None = Field(None, gt=1)
    """Factor by which gradients take longer; null stops them."""
    cpu: float | None = Field(None, ge=0.01, lt=1)
    """Share of one core, replacing slowdown and times. Needs root on Linux; simulated nodes are 1/cpu times slower."""


class Crash(Interval):
    """A node that is down: its current work is lost, and messages to it arrive when it is back.

    With `transport.survive`, gossip in rounds goes on without it instead, and it comes back with a neighbor's model.
    """

    rejoin: Literal["own", "neighbor"] = "own"
    """State on return: its own or, for asynchronous methods, the model of the neighbor with the most steps. As in a
    real run, up to four neighbors share the sending; the bytes count for the first."""


class LinkTime(LinkValues):
    """Latency, rate and loss of one link, in both directions, if they differ from the other links'."""

    loss: float | None = Field(None, ge=0, le=0.9)
    """Share of lost messages; the clock's by default."""


class RealSize(Section):
    """The model for which the simulated one stands in, with its steps on a GPU."""

    parameters: float = Field(ge=1, le=1e13)
    """Its number of trained parameters, such as 1e9."""
    gradient_s: float = Field(gt=0)
    """Seconds of its gradient at the fastest node; the clock's times are shorter or longer by the same factor."""
    cores: float = Field(1.0, gt=0, le=8)
    """Processor cores that the training leaves to each node's messages."""


class Clock(LinkSettings):
    """Virtual time of simulated runs. What is not listed takes none; random times depend only on the run's seed."""

    gradient_s: float | list[float] = Field(0.01)
    """Seconds per gradient; a list has one number for each node."""
    batch_size: int | None = Field(None, ge=1)
    """Samples of a gradient that takes `gradient_s`; others take time in proportion. By default all take that."""
    varies: ComputeTime = ConstantTime()
    """Distribution of gradient times: constant, log-normal, exponential, two-speed, or a trace of measured ones."""
    stragglers: list[SlowTime] = Field([])
    """Nodes that are slower, once or at random intervals."""
    crashes: list[Crash] = Field([])
    """Nodes that are down, once or at random intervals."""
    network: GraphName = None
    """Which pairs of nodes are links. graph: only the edges of the experiment's `topology`, over which all other
    traffic is routed; the name or section of another topology does the same for that one. all-pairs: every pair. The
    default is `graph` if all edges have a bandwidth and this section gives no bandwidth or latency, else all-pairs."""
    latency_s: Latency = 0.001
    """Seconds that a message takes one way on any link, or a time such as 10ms."""
    rate_bit_s: Bandwidth = 1e9
    """Bits per second of each link in each direction, or a bandwidth such as 100mbit; null for no limit."""
    node_rate_bit_s: Bandwidth = None
    """The same for each node's uplink, which all its links share; null for no limit."""
    rates: MatrixSource | None = None
    """Matrix of bandwidths such as 100mbit, or its CSV file: a row for each sender, a column for each receiver. The
    diagonal has the nodes' uplinks, and so has a single value. Empty cells have the opposite direction's, or the values
    above."""
    latencies: MatrixSource | None = None
    """Matrix of one-way latencies such as 10ms, or its CSV file, in the same form; or one value for all links."""
    preset: Preset | None = None
    """A network that ships; `rates` and `latencies` replace its own."""
    links: list[LinkTime] = Field([])
    """Links with other values."""
    all_reduce: Literal["ring", "fastest"] = "ring"
    """Algorithm of centralized methods and of merges: ring, as in gloo; fastest: the best of a ring, recursive halving
    and all links at once, if need be with the slowest node as a leaf. A graph that is the network uses trees."""
    real_size: RealSize | None = None
    """A larger model that this one stands in for. Free-running streams get its processor time and its limits."""
    loss: float = Field(0.0, ge=0, le=0.9)
    """Share of messages and acknowledgments lost on any link, which repeats each message until it is acknowledged.
    All-reduces lose nothing."""
    retransmit_s: float = Field(0.05, gt=0)
    """Seconds after which a lost message is sent again; must exceed the time of a message and its acknowledgment."""
    starving: int = Field(1000, ge=1)
    """The run fails if a node has waited for others, without a step, while the mean node took this many steps."""
    log: bool = False
    """Whether to write each gradient, message and step with its time to `events.jsonl` in the run folder."""
    replay: Path | None = None
    """Event log that replaces all times above."""

    @property
    def is_steady(self) -> bool:
        """Whether equal rounds take equally long."""
        return self.varies.name == "constant" and not (self.stragglers or self.crashes or self.loss or self.replay)
