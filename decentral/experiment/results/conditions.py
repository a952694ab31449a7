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
    """The groups whose links these are; null unless the topology was planned."""


class Network(Document):
    """Links of the network lab that the ranks ran in, or that were emulated; null if not limited."""

    hosts: int
    rate_bit_s: float | None
    """In each direction."""
    latency_s: float | None
    """One way, from host to host."""
    jitter_s: float | None
    loss: float | None
    """Share of packets."""
    rates: list[list[float | None]] | None = None
    """In place of rate_bit_s: by sender and receiver, with the hosts' own lines on the diagonal."""
    latencies: list[list[float | None]] | None = None
    """In place of latency_s: by sender and receiver."""
    is_emulated: bool = False
    """Whether the processes paced their own messages, without a lab."""

    @property
    def kind(self) -> str:
        """What tables call it."""
        return "emulated links" if self.is_emulated else "network lab"

    @classmethod
    def of_emulated(cls, table: LinkTable) -> "Network":
        """Describe emulated links."""
        rates = [[None if rate == inf else rate for rate in row] for row in table.rates]
        latencies = [[value or None for value in row] for row in table.latencies]
        given = {key: rows for key, rows in {"rates": rates, "latencies": latencies}.items() if any(map(any, rows))}
        unused = dict.fromkeys(("rate_bit_s", "latency_s", "jitter_s", "loss"))
        return cls.model_validate({"hosts": len(rates), "is_emulated": True, **unused, **given})

    @property
    def matrices(self) -> dict[str, list[list[float | str]]]:
        """Those that the lab had, without empty cells, as a clock takes them."""
        both: tuple[tuple[str, list[list[float | None]] | None, float | str], ...] = (
            ("rates", self.rates, "inf"),
            ("latencies", self.latencies, 0.0),
        )
        return {key: [[value or empty for value in row] for row in rows] for key, rows, empty in both if rows}


class ScriptSetup(Document):
    """Where and how the variants of a user's script were run."""

    hosts: int
    cores: int
    """Cores that a rank may use on its host."""
    network: str | None
    """What `--emulate` said; null without it."""
    trials: int | None
    """The most trials of a variant's search; null without a search."""
    notes: list[str]
    """Why the figures may not mean what they seem to."""
