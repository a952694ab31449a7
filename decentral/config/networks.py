"""The keys by which `clock` and `transport.emulate` describe a network: values, matrices, links, or a preset's name."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, Self

from pydantic import BeforeValidator, Field, PrivateAttr
from pydantic_core import PydanticCustomError

from decentral.config.matrix_source import Matrix, MatrixSource
from decentral.config.section import Section
from decentral.config.text_spellings import DECIMAL_SIGNS, AmbiguousNumberError
from decentral.config.topology import Topology
from decentral.config.units import RATES, TIMES, Quantity, parse_quantity
from decentral.errors import ConfigError, locate_at, suggest_name

GRAPH = "graph"
"""Value of `network` that makes the experiment's `topology` the network."""
ALL_PAIRS = "all-pairs"
GRAPH_SUFFIXES = (".py", ".gml", ".graphml", ".gexf", ".dot", ".gv", ".net")
"""Of files that hold a graph, and never a matrix of bandwidths."""
LINK_KEYS = frozenset({"preset", "rates", "latencies", "rate_bit_s", "latency_s", "node_rate_bit_s", "links"})
"""The keys that give bandwidths and latencies."""

Preset = Literal["home-lines", "two-sites", "cloud-regions"]
Link = tuple[float, float]
"""Bits per second, and seconds one way; from a node to itself, the rate of its own line."""

_HOME_LINES = (40e6, 20e6, 50e6, 10e6, 30e6, 100e6, 20e6, 5e6)
# Yuan et al. 2022 (arXiv:2206.01288): Oregon, Virginia, Ohio, Tokyo, Seoul, London, Frankfurt, Ireland. Above the
# diagonal a delay in ms, which is taken as a round trip; below it Mbit/s.
_REGIONS = (
    (0, 67, 49, 96, 124, 136, 143, 124),
    (790, 0, 11, 143, 172, 76, 90, 67),
    (1100, 1120, 0, 130, 159, 86, 99, 77),
    (523, 524, 694, 0, 34, 210, 223, 199),
    (460, 500, 529, 1100, 0, 238, 235, 228),
    (420, 1160, 1050, 366, 342, 0, 14, 12),
    (404, 1020, 799, 360, 358, 1140, 0, 24),
    (482, 1050, 1140, 465, 335, 1090, 1080, 0),
)


def _link_homes(i: int, j: int, _: int) -> Link:
    return _HOME_LINES[i % len(_HOME_LINES)] if i == j else inf, 0.015


def _link_sites(i: int, j: int, nodes: int) -> Link:
    return (1e9 if i == j else inf, 1e-4) if 2 * i // nodes == 2 * j // nodes else (20e6, 0.015)


def _link_regions(i: int, j: int, _: int) -> Link:
    low, high = sorted((i % len(_REGIONS), j % len(_REGIONS)))
    return (2e9, 1e-3) if low == high else (1e6 * _REGIONS[high][low], _REGIONS[low][high] / 2e3)


PRESETS: dict[str, Callable[[int, int, int], Link]] = {
    "home-lines": _link_homes,
    "two-sites": _link_sites,
    "cloud-regions": _link_regions,
}
"""Functions that return the link between two of so many nodes."""


@dataclass(frozen=True)
class LinkTable:
    """By sender and receiver. The diagonal of the rates has the nodes' own lines, which their links share."""

    rates: list[list[float]]  # bits per second; infinite for no limit
    latencies: list[list[float]]  # seconds one way
    is_graph: bool = False  # whether only the edges of a graph are links; other pairs then have the rate 0

    def list_edges(self) -> list[tuple[int, int]]:
        """Return the pairs that are links, as (i, j) with i < j."""
        return [(i, j) for i, row in enumerate(self.rates) for j, rate in enumerate(row) if i < j and rate]

    def find_rate(self, sender: int, receiver: int) -> float:
        """Return the bits per second between two nodes that have their lines to themselves."""
        return min(self.rates[sender][receiver], self.rates[sender][sender], self.rates[receiver][receiver])


def _parse_value(quantity: Quantity, raw: Any) -> Any:
    """Convert a text such as 100mbit or 10ms to a number, and `unlimited` to None."""
    if not isinstance(raw, str):
        return raw
    try:
        value = parse_quantity(raw, quantity, 1.0)
    except ValueError as error:
        raise PydanticCustomError("quantity", "{required}", {"required": str(error)}) from error
    return None if value == inf else value


Bandwidth = Annotated[Annotated[float, Field(gt=0)] | None, BeforeValidator(partial(_parse_value, RATES))]
Latency = Annotated[float, Field(ge=0), BeforeValidator(partial(_parse_value, TIMES))]
GraphName = str | dict[str, Any] | None
Decimal = Literal["point", "comma"] | None


class LinkValues(Section):
    """Bandwidth and latency of one link, in both directions."""

    between: tuple[int, int]
    """The two nodes."""
    latency_s: Latency = 0.0
    """One-way latency, in seconds or as 10ms; by default the network's."""
    rate_bit_s: Bandwidth = None
    """Bandwidth, in bits per second or as 100mbit; by default the network's."""


class LinkSettings(Section):
    """A section that describes a network. Subclasses declare its keys, since their defaults differ."""

    if TYPE_CHECKING:
        network: GraphName = None
        preset: Preset | None = None
        rates: MatrixSource | None = None
        latencies: MatrixSource | None = None
        decimal: Decimal = None
        rate_bit_s: float | None = None
        latency_s: float = 0.0
        node_rate_bit_s: float | None = None
        links: list[Any] = Field([])

    _topology: Topology | None = PrivateAttr(default=None)

    @property
    def topology(self) -> Topology | None:
        """The experiment's own topology, which may be the network; None in a script."""
        return self._topology

    def as_predating_checks(self) -> Self:
        section = super().as_predating_checks()
        section._topology = self._topology and self._topology.as_predating_checks()
        return section

    @property
    def has_own_links(self) -> bool:
        """Whether the section gives any bandwidth or latency."""
        return bool(self.model_fields_set & LINK_KEYS)

    def read_matrices(self, nodes: int, folder: Path = Path()) -> dict[str, Matrix]:
        """Return the matrices `rates` and `latencies`, with a preset's values in empty cells, as far as given.

        Raises:
            ConfigError: a value or a file is invalid, or of another number of nodes.
        """
        matrices = {}
        decimal = "." if self.predates_checks else DECIMAL_SIGNS.get(self.decimal)
        for place, key in enumerate(("rates", "latencies")):
            if (source := getattr(self, key)) is None and self.preset is None:
                continue
            with locate_at((*self.path, key)):
                matrix = _read_matrix(source, key, nodes, folder, decimal)
            if self.preset is not None:
                link = PRESETS[self.preset]
                matrix = [
                    [link(i, j, nodes)[place] if value is None else value for j, value in enumerate(row)]
                    for i, row in enumerate(matrix)
                ]
            matrices[key] = matrix
        return matrices

    def check_files(self, nodes: int, folder: Path, needs: Callable[[str, int, int], bool]) -> None:
        """Raise ConfigError if a file of `rates` or `latencies` lacks a value that no other key gives.

        Args:
            needs: called as needs(key, i, j); tells whether the link between two nodes takes a value from that key.
        """
        from decentral.config.link_matrices import find_gaps
        from decentral.config.link_tables.cells import is_value

        sources = {"rates": self.rates, "latencies": self.latencies}
        files = {key: source for key, source in sources.items() if isinstance(source, str) and not is_value(source)}
        if self.predates_checks or not files:
            return
        matrices = self.read_matrices(nodes, folder)
        listed = {pair: link.model_fields_set for pair, link in self.map_links(nodes).items()}
        for key, file in files.items():
            gaps = [(i, j) for i, j in find_gaps(matrices[key]) if i == j or needs(key, i, j)]
            is_of_hosts = any(i == j for i, j in gaps)
            default_key = "latency_s" if key == "latencies" else "node_rate_bit_s" if is_of_hosts else "rate_bit_s"
            gaps = [pair for pair in gaps if default_key not in listed.get(pair, ())]
            if gaps and default_key not in self.model_fields_set:
                may_be_graph = not is_of_hosts and self.topology is not None and self.network is None
                other = "; if those pairs have no link, name their graph as `network`" if may_be_graph else ""
                raise ConfigError(f"{file}: {_describe_gaps(gaps, key, default_key)}{other}", (*self.path, key))

    def map_links(self, nodes: int) -> dict[tuple[int, int], Any]:
        """Return the entries of `links` by sender and receiver; raise ConfigError if one names no two nodes."""
        links = {}
        for index, link in enumerate(self.links):
            low, high = sorted(link.between)
            if not 0 <= low < high < nodes:
                raise ConfigError(
                    f"found a link between {low} and {high}; required: two of the nodes 0 to {nodes - 1}",
                    (*self.path, "links", index, "between"),
                )
            links[low, high] = links[high, low] = link
        return links

    def build_link_finder(
        self, nodes: int, matrices: Mapping[str, Matrix], edges: Mapping[tuple[int, int], Link] | None = None
    ) -> Callable[[int, int], Link]:
        """Return a function that finds the link from a sender to a receiver, or the uplink of a node to itself.

        An entry of `links` comes first, then a cell of the matrices, then the value that an edge has, and last the
        section's common value.

        Args:
            matrices: from `read_matrices`.
            edges: the links of a graph's edges, in both directions.
        """
        listed = self.map_links(nodes)
        replaces_link = self.predates_checks and edges is None  # an entry then had no limit and no latency by default

        def find_unlisted(sender: int, receiver: int) -> Link:
            common = (self.node_rate_bit_s or inf, 0.0) if sender == receiver else self.common_link
            rate, latency_s = (edges or {}).get((sender, receiver), common)
            given_rate = matrices["rates"][sender][receiver] if "rates" in matrices else None
            given_s = matrices["latencies"][sender][receiver] if "latencies" in matrices else None
            return given_rate or rate, latency_s if given_s is None else given_s

        def find_link(sender: int, receiver: int) -> Link:
            rate, latency_s = find_unlisted(sender, receiver)
            link = listed.get((sender, receiver))
            if link is None:
                return rate, latency_s
            if replaces_link or "rate_bit_s" in link.model_fields_set:
                rate = link.rate_bit_s or inf
            if replaces_link or "latency_s" in link.model_fields_set:
                latency_s = link.latency_s
            return rate, latency_s

        return find_link

    @property
    def common_link(self) -> Link:
        """The link of a pair for which nothing else is given."""
        return self.rate_bit_s or inf, self.latency_s

    def read(self, nodes: int, folder: Path = Path(), edges: Mapping[tuple[int, int], Link] | None = None) -> LinkTable:
        """Return the links between so many nodes: between all pairs, or else on `edges`, as in `build_link_finder`.

        Raises:
            ConfigError: a value or a file is invalid, or of another number of nodes, or a listed link is no edge.
        """
        find_link = self.build_link_finder(nodes, self.read_matrices(nodes, folder), edges)
        for index, link in enumerate(self.links):
            if edges is not None and link.between not in edges:
                first, second = link.between
                raise ConfigError(
                    f"found a link between {first} and {second}, which the graph lacks; add the edge, or remove this "
                    "link",
                    (*self.path, "links", index, "between"),
                )
        rows = [
            [find_link(i, j) if edges is None or i == j or (i, j) in edges else (0.0, 0.0) for j in range(nodes)]
            for i in range(nodes)
        ]
        rates = [[rate for rate, _ in row] for row in rows]
        return LinkTable(rates, [[latency_s for _, latency_s in row] for row in rows], edges is not None)


class Network(LinkSettings):
    """An emulated network. A plain string is a preset, a `network`, or `rates`."""

    preset: Preset | None = None
    """A built-in network; `rates` and `latencies` override its values."""
    rates: MatrixSource | None = None
    """Bandwidth of each node's uplink, such as 100mbit; or a matrix or its CSV file, as in `clock.rates`."""
    latencies: MatrixSource | None = None
    """One-way latency of all links, such as 10ms; or a matrix or its CSV file."""
    decimal: Decimal = None
    """Decimal separator of these files, as in `clock.decimal`."""
    network: GraphName = None
    """Which pairs of nodes have a link, as in `clock.network`. In a script, give the graph's file here."""
    rate_bit_s: Bandwidth = None
    """Bandwidth of each link in each direction; unlimited by default."""
    latency_s: Latency = 0.0
    """One-way latency of each link."""
    node_rate_bit_s: Bandwidth = None
    """Bandwidth of each node's uplink, which all its links share; unlimited by default."""
    links: list[LinkValues] = Field([])
    """Overrides for individual links."""

    @property
    def named_graph(self) -> GraphName:
        """The topology that `network` names; None if it names none, so that a script's ranks link all pairs."""
        return None if self.network == ALL_PAIRS else self.network


def _read_matrix(source: MatrixSource | None, key: str, nodes: int, folder: Path, decimal: str | None) -> Matrix:
    """Read a matrix. One value is the bandwidth of each uplink, or the latency of each link."""
    from decentral.config.link_matrices import read_matrix
    from decentral.config.link_tables.cells import Entry, is_value, parse_cell

    quantity = RATES if key == "rates" else TIMES
    if isinstance(source, str) and not is_value(source):
        if not Path(source).suffix and not (folder / source).is_file():
            hint = suggest_name(source, [*PRESETS, GRAPH])
            raise ConfigError(f"found {source!r}; required: {quantity.example}, a CSV file, or a preset{hint}")
    elif source is None or isinstance(source, str):
        try:
            value = parse_cell(Entry(source or "", f"`{key}`"), quantity, 1.0, None, is_own=False)
        except ValueError as error:
            raise ConfigError(str(error)) from error
        on, off = (value, None) if key == "rates" else (None, value)
        return [[on if i == j else off for j in range(nodes)] for i in range(nodes)]
    try:
        return read_matrix(source, quantity, nodes, folder, decimal)
    except ConfigError as error:
        if isinstance(source, str) and isinstance(error.__cause__, AmbiguousNumberError):
            raise ConfigError(f"{error}; or set `decimal: point` or `decimal: comma` beside `{key}`") from error
        raise


def _describe_gaps(gaps: Sequence[tuple[int, int]], key: str, default_key: str) -> str:
    """Return the error for cells that a file of `rates` or `latencies` lacks."""
    first, second = gaps[0]
    place = f"for node {first}" if first == second else f"between the nodes {first} and {second}"
    place += f" (and {len(gaps) - 1:,} more)" if len(gaps) > 1 else ""
    quantity, examples = ("bandwidth", "100mbit or unlimited") if key == "rates" else ("latency", "10ms or 0")
    remedy = f"add it, or set `{default_key}` beside `{key}` for all that it lacks, such as {examples}"
    return f"found no {quantity} {place}; {remedy}"


def expand_network(raw: Any) -> Any:
    """Return the section that a plain text or a list stands for; other values unchanged."""
    if raw == GRAPH or (isinstance(raw, str) and raw.lower().endswith(GRAPH_SUFFIXES)):
        return {"network": raw}
    return {"preset" if raw in [*PRESETS] else "rates": raw} if isinstance(raw, str | list) else raw


NetworkShorthand = BeforeValidator(expand_network)
"""Validator that reads a plain text or a list as a section that describes a network."""
NetworkOrName = Annotated[Network | None, NetworkShorthand]
