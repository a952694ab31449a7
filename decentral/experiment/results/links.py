"""The network on which the methods of a comparison ran, as `comparison.json` records it."""

from typing import Literal

from decentral.experiment.results.document import Document

Range = tuple[float, float]

Pairs = Literal["edges", "routed", "other pairs", "none"]
"""Between which nodes a method sends. edges: only along the graph's edges. routed: also between other nodes, over the
edges. other pairs: over links that the graph lacks, or over any links if there is no graph. none: it sends nothing."""


class Edge(Document):
    """An edge of the graph, with the values of its slower direction."""

    between: tuple[int, int]
    rate_bit_s: float | None
    """Bandwidth of a single message, which the uplinks of its two nodes limit too; null for no limit."""
    latency_s: float


class Links(Document):
    """Which pairs of nodes were links, and how fast they were."""

    kind: Literal["virtual", "emulated", "lab", "real"]
    """virtual: the clock's. emulated: those of `transport.emulate`. lab: a network lab's. real: the hosts' own."""
    network: Literal["graph", "all-pairs"]
    """Whether only the graph's edges were links, or all pairs."""
    graph: str | None = None
    """Name of the graph that is the network, or else of the first decentralized method's; null if there is none."""
    rate_bit_s: Range | None = None
    """Lowest and highest bandwidth of the links that have a limit; null if none has, or if it is not known."""
    node_rate_bit_s: Range | None = None
    """The same of the nodes' uplinks."""
    latency_s: Range | None = None
    """Lowest and highest one-way latency of the links; null if it is not known."""
    edges: list[Edge] | None = None
    """The graph's edges; null if their values are not known, or if there are thousands."""
    names: dict[int, str] | None = None
    """Names that a file gives the graph's nodes; null without names."""
