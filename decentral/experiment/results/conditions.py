"""The conditions under which the runs of a comparison were made: their graphs, their network and their hosts."""

from math import inf

from decentral.config.networks import LinkTable
from decentral.experiment.results.document import Document
from decentral.topology.auto.plan import Plan


class TopologySummary(Document):
    """Graph of a method, for the picture and the table."""

    nodes: int
    edges: list[tuple[int, int, float]]
    """(i, j, w_ij) with i < j; for a directed graph, the mean of w_ij and w_ji."""
    self_weights: list[float]
    spectral_gap: float
    max_degree: int
    effective_neighbors: float | None = None
    """n_W(0.9) of Vogels et al. 2022, mean over nodes; null if it is not defined or the graph is large."""
    names: dict[int, str] | None = None
    """Names that a file gives its nodes; null without names."""
    plan: Plan | None = None
    """The planned groups from which the edges come; null unless the topology was planned."""


class Network(Document):
    """Links between the hosts of a network lab, or emulated links. A null field means no such limit."""

    hosts: int
    rate_bit_s: float | None
    """Rate of a link in each direction."""
    latency_s: float | None
    """One-way latency from host to host."""
    jitter_s: float | None
    loss: float | None
    """Share of packets that are dropped."""
    rates: list[list[float | None]] | None = None
    """Rates by sender and receiver, in place of `rate_bit_s`; the diagonal has each host's own line."""
    latencies: list[list[float | None]] | None = None
    """Latencies by sender and receiver, in place of `latency_s`."""
    is_emulated: bool = False
    """Whether the processes paced their own messages, without a lab."""

    @property
    def kind(self) -> str:
        """The name of this kind of network in tables."""
        return "emulated links" if self.is_emulated else "network lab"

    @classmethod
    def of_emulated(cls, table: LinkTable) -> "Network":
        """Describe the emulated links of a table; a matrix that limits no link is left out."""
        rates = [[rate if 0 < rate < inf else None for rate in row] for row in table.rates]
        latencies = [[latency or None for latency in row] for row in table.latencies]
        return cls(
            hosts=len(rates),
            rate_bit_s=None,
            latency_s=None,
            jitter_s=None,
            loss=None,
            rates=rates if any(map(any, rates)) else None,
            latencies=latencies if any(map(any, latencies)) else None,
            is_emulated=True,
        )

    @property
    def matrices(self) -> dict[str, list[list[float | str]]]:
        """The network's `rates` and `latencies`, where set, with empty cells filled in as `clock:` requires."""
        matrices: dict[str, list[list[float | str]]] = {}
        if self.rates:
            matrices["rates"] = [[rate or "inf" for rate in row] for row in self.rates]
        if self.latencies:
            matrices["latencies"] = [[latency or 0.0 for latency in row] for row in self.latencies]
        return matrices


class ScriptSetup(Document):
    """Where and how the variants of a user's script were run."""

    hosts: int
    cores: int
    """Cores that a rank may use on its host."""
    network: str | None
    """The value of `--emulate`; null without that flag."""
    trials: int | None
    """Maximum number of trials in each variant's search; null without a search."""
    notes: list[str]
    """Caveats about the measurements, such as a busy machine."""
