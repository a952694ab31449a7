"""Sentences on the network of a comparison: what its links were, and which of them each side used."""

import re
from collections.abc import Sequence

from decentral.config.link_matrices import describe_matrix
from decentral.config.units import RATES, TIMES
from decentral.experiment.report.quantities import format_name, to_printable
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.conditions import Network
from decentral.experiment.results.links import Links, Pairs, Range

KINDS = {"virtual": "virtual links", "emulated": "emulated links", "lab": "network lab", "real": "real links"}
NETWORK_KEYS = {"virtual": "clock.network", "emulated": "transport.emulate.network"}
_BANDWIDTH_UNITS = ((1e12, "Tbit/s"), (1e9, "Gbit/s"), (1e6, "Mbit/s"), (1e3, "kbit/s"), (1.0, "bit/s"))
_MAX_NAMES = 3
_EDGE_COUNT = re.compile(r"(?<=^graph [0-9a-f]{4}) of \d+ edges$")


def describe_links(comparison: Comparison) -> tuple[str, str] | None:
    """Return the kind of a comparison's network and its links; None if nothing is recorded, as without a clock."""
    links = comparison.links
    if comparison.network is not None and (links is None or links.network == "all-pairs"):
        return comparison.network.kind, describe_hosts(comparison.network)
    if links is None:
        return None
    pairs = "all pairs"
    if links.network == "graph":
        count = f" {len(links.edges):,}" if links.edges else ""
        pairs = f"only the{count} edges of {_name_graph(links)}"
    parts = [pairs]
    if links.rate_bit_s:
        parts.append(format_bandwidths(links.rate_bit_s))
    if links.node_rate_bit_s:
        parts.append(f"uplinks of {format_bandwidths(links.node_rate_bit_s)}")
    if links.latency_s and links.latency_s[1]:
        parts.append(f"{_format_range(links.latency_s, 1e-3)} ms one way")
    return KINDS[links.kind], ", ".join(parts)


def _name_graph(links: Links) -> str:
    """Return the graph's name for a phrase on its edges: `graph 3fa2` for the unnamed `graph 3fa2 of 24 edges`."""
    return to_printable(_EDGE_COUNT.sub("", links.graph or "a graph"))


def describe_sides(comparison: Comparison, *, names_graph: bool = False) -> str:
    """Return one line on the links that the baselines used, beside the other methods; empty if all had all pairs.

    Args:
        names_graph: True if the line does not follow that of `describe_links`, to which it refers otherwise.
    """
    links = comparison.links
    if links is None:
        return ""
    if links.network == "graph":
        routed = join_names([method.name for method in comparison.methods if method.pairs == "routed"])
        edges = f"the edges of {_name_graph(links)}" if names_graph else "these edges"
        return f"All methods ran on {edges}{f'; the traffic of {routed} is routed over them' if routed else ''}."
    if comparison.script:
        return (
            "DDP uses all pairs, regardless of the graph; `--emulate FILE.gml` routes all traffic over a graph's edges."
        )
    baselines = [method.name for method in comparison.methods if method.baseline and method.pairs == "other pairs"]
    if not baselines or links.graph is None:
        return ""
    key = f"`{NETWORK_KEYS.get(links.kind, 'transport.emulate')}: graph`"
    if links.kind == "lab":
        key = f"without the lab, {key}"
    users = f"{join_names(baselines)} {'sends' if len(baselines) == 1 else 'send'}"
    pairs = f"between nodes that are not neighbors in the graph {to_printable(links.graph)}"
    return f"{users} {pairs}; {key} routes all traffic over its edges."


def list_network_lines(comparison: Comparison) -> list[str]:
    """Return the lines of `describe_links` and `describe_sides`, as far as there are any."""
    return [*filter(None, [": ".join(describe_links(comparison) or ()), describe_sides(comparison)])]


def describe_pairs(pairs: Pairs | None, links: Links | None) -> str:
    """Return a few words on the links that one method used; empty if they are not recorded."""
    if pairs is None or links is None:
        return ""
    graph = _name_graph(links) if links.graph else ""
    return {
        "edges": f"on the edges of {graph}",
        "routed": f"routed over the edges of {graph}",
        "other pairs": f"also between nodes that are not neighbors in {graph}" if graph else "on all pairs",
        "none": "sends nothing",
    }[pairs]


def format_bandwidths(ends: Range) -> str:
    """Format the lowest and the highest bandwidth, such as `1 to 100 Mbit/s` or `622 Mbit/s to 10 Gbit/s`."""
    low, high = (next((unit for unit in _BANDWIDTH_UNITS if end >= unit[0]), _BANDWIDTH_UNITS[-1]) for end in ends)
    if low == high:
        return f"{_format_range(ends, low[0])} {low[1]}"
    return " to ".join(format_bandwidths((end, end)) for end in ends)


def _format_range(ends: Range, unit: float) -> str:
    return " to ".join(dict.fromkeys(f"{float(f'{end / unit:.3g}'):g}" for end in ends))


def join_names(names: Sequence[str]) -> str:
    """Join names as `a, b and c`, or as `a, b and 5 others`."""
    shown = [format_name(name) for name in names]
    if len(shown) > _MAX_NAMES:
        shown[_MAX_NAMES - 1 :] = [f"{len(shown) - _MAX_NAMES + 1} others"]
    return " and ".join(filter(None, [", ".join(shown[:-1]), *shown[-1:]]))


def describe_hosts(network: Network) -> str:
    """Describe a network lab or emulated links, such as `4 hosts, 100 Mbit/s each way, 10 ms one way`."""
    parts = [f"{network.hosts} hosts"]
    if network.rate_bit_s is not None:
        parts.append(f"{network.rate_bit_s / 1e6:g} Mbit/s each way")
    if network.latency_s is not None:
        parts.append(f"{1e3 * network.latency_s:g} ms one way")
    if network.rates is not None:
        parts.append(describe_matrix(network.rates, RATES))
    if network.latencies is not None:
        parts.append(describe_matrix(network.latencies, TIMES))
    if network.jitter_s is not None:
        parts.append(f"jitter {1e3 * network.jitter_s:g} ms")
    if network.loss is not None:
        parts.append(f"{100 * network.loss:g}% of packets lost")
    return ", ".join(parts)
