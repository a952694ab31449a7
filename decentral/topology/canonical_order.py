"""An order of a graph's nodes that follows from its structure, and not from their numbers.

Algorithms that break ties by the lowest number give the same result for every numbering if they run in this order.

Nodes are colored, and colors are split by the colors of the neighbors until nothing changes (Weisfeiler and Leman). If
nodes still share a color, one of them gets its own, and splitting goes on. Such nodes are interchangeable in nearly all
graphs. The exceptions are very regular graphs without that symmetry, whose order may depend on the numbers.
"""

from collections import Counter
from collections.abc import Mapping, Sequence

Neighbors = Sequence[Mapping[int, tuple[float, ...]]]
"""For each node, the properties of its edges, by neighbor."""


def order_nodes(neighbors: Neighbors, properties: Sequence[float]) -> list[int]:
    """Return the nodes 0..n-1 in canonical order, given their edges and one number for each node."""
    colors = _split_colors(neighbors, _rank(properties))
    while (shared := min((color for color, count in Counter(colors).items() if count > 1), default=None)) is not None:
        alike = [node for node, color in enumerate(colors) if color == shared]
        # Twins, such as the leaves of a star, may take any order. So they need not be separated one by one.
        twins = [node for node in alike if _are_twins(neighbors, alike[0], node)]
        places = {node: place for place, node in enumerate(twins)}
        ranks = _rank([(color, places.get(node, len(twins))) for node, color in enumerate(colors)])
        colors = _split_colors(neighbors, ranks)
    return sorted(range(len(colors)), key=colors.__getitem__)


def _are_twins(neighbors: Neighbors, first: int, second: int) -> bool:
    """Whether two nodes have the same edges to all others."""
    first_edges, second_edges = (
        {other: edge for other, edge in neighbors[node].items() if other not in (first, second)}
        for node in (first, second)
    )
    return first_edges == second_edges


def _split_colors(neighbors: Neighbors, colors: list[int]) -> list[int]:
    """Split colors until the nodes of each color have the same edges to nodes of the same colors."""
    while True:
        views = [
            (color, *sorted((colors[other], edge) for other, edge in edges.items()))
            for color, edges in zip(colors, neighbors, strict=True)
        ]
        split = _rank(views)
        if split == colors:
            return colors
        colors = split


def _rank(values: Sequence[float] | Sequence[tuple[object, ...]]) -> list[int]:
    """Replace each value by the number of distinct smaller ones."""
    ranks = {value: rank for rank, value in enumerate(sorted({*values}))}
    return [ranks[value] for value in values]
