"""Layout of a small graph: the positions of its nodes and the curves of its edges."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from math import pi, sin, tau

import networkx as nx
import numpy as np

from decentral.topology.stochastic_matrices import Floats

MIN_CLEARANCE = 0.065
"""Smallest distance of a node from other nodes, and from edges that are not its own, in a readable drawing."""

SPARSE_DEGREE = 4.5
"""Largest mean degree at which forces are tried."""

DENSE_GROUP = 0.65
"""Smallest share of its possible edges at which a group of nodes is drawn as a circle of its own."""

MAX_SHARE_BETWEEN = 0.35
"""Largest share of edges between groups at which the groups are drawn separately."""

BENDS = (0.18, -0.18, 0.3, -0.3, 0.45, -0.45)
"""Bends that are tried to lead an edge around a foreign node, relative to the edge's length."""

Bends = Mapping[tuple[int, int], Floats]


@dataclass(frozen=True, eq=False)
class Layout:
    """A drawing in the square from -1 to 1."""

    points: Floats  # (n, 2) positions x, y; y points down
    bends: Bends  # of each bent edge (i, j), i < j: the offset (2,) of its control point from its middle

    def curve(self, i: int, j: int, steps: int) -> Floats:
        """Return `(steps, 2)` points along the edge i-j."""
        start, end = self.points[i], self.points[j]
        middle = (start + end) / 2 + self.bends.get((min(i, j), max(i, j)), 0.0)
        t = np.linspace(0, 1, steps)[:, None]
        return np.asarray((1 - t) ** 2 * start + 2 * t * (1 - t) * middle + t**2 * end)


def compute_layout(
    graph: nx.Graph, apart: float = MIN_CLEARANCE, clear: float = MIN_CLEARANCE, sparse_degree: float = SPARSE_DEGREE
) -> Layout:
    """Return the first readable layout of an undirected graph with the nodes 0..n-1.

    The candidates are, in this order: the nodes' own `pos`; a tree around its center; dense groups with few edges
    between them, each on a circle; forces, if they untangle a sparse graph; a circle.

    Args:
        apart: smallest distance between two nodes.
        clear: smallest distance between a node and an edge that is not its own.
        sparse_degree: largest mean degree at which forces are tried.
    """
    points = _circle(len(graph))
    circle = Layout(points, dict(_bend_inwards(graph, range(len(graph)), points, np.zeros(2))))
    if len(graph) < 4:
        return circle
    if max(degree for _, degree in graph.degree) <= 2:
        return Layout(_arc(graph), {}) if nx.is_tree(graph) else circle
    if len(placed := _given_positions(graph)) and measure_spacing(placed).min() > apart:
        return Layout(placed, _bend_around_nodes(graph, placed, clear))
    if nx.is_tree(graph):
        rings = Layout(_radial_positions(graph), {})
        return rings if _is_clear(graph, rings, apart, clear) else circle
    if groups := _find_groups(graph):
        grouped = _grouped_layout(graph, groups)
        if measure_spacing(grouped.points).min() > apart:
            return grouped
    if 2 * graph.number_of_edges() <= sparse_degree * len(graph):
        points = _spring_positions(graph)
        forces = Layout(points, _bend_around_nodes(graph, points, clear))
        is_untangled = 2 * count_crossings(graph, points) < count_crossings(graph, circle.points)
        if is_untangled and _is_clear(graph, forces, apart, clear):
            return forces
    return circle


def count_crossings(graph: nx.Graph, points: Floats) -> int:
    """Return the number of pairs of straight edges that cross."""
    i, j = _edges(graph).T
    start, end = points[i], points[j]
    disjoint = (i[:, None] != i) & (i[:, None] != j) & (j[:, None] != i) & (j[:, None] != j)
    divided = _sides(start, end, start) * _sides(start, end, end) < 0  # line a separates the ends of edge b
    return int((disjoint & divided & divided.T).sum()) // 2


def _arc(path: nx.Graph) -> Floats:
    """Place a path on an open circle, from one end to the other."""
    first = min(node for node, degree in path.degree if degree == 1)
    points, angle = np.zeros((len(path), 2)), tau * np.linspace(0.06, 0.94, len(path))
    points[list(nx.dfs_preorder_nodes(path, first))] = np.stack([np.sin(angle), -np.cos(angle)], axis=1)
    return points


def _bend_inwards(
    graph: nx.Graph, members: Sequence[int], points: Floats, center: Floats
) -> Iterator[tuple[tuple[int, int], Floats]]:
    """Yield the bends of edges between members of a circle, in its order.

    Edges bend towards the center, half as much as a hyperbolic line, so that they avoid the nodes between their ends;
    only adjacent nodes are joined by a straight edge.
    """
    radius = max(float(np.linalg.norm(points[members[0]] - center)), 1e-12)
    for (a, i), (b, j) in combinations(enumerate(members), 2):
        if graph.has_edge(i, j) and b - a not in (1, len(members) - 1):
            middle = (points[i] + points[j]) / 2 - center
            sine = float(np.linalg.norm(points[j] - points[i])) / 2 / radius
            yield (min(i, j), max(i, j)), middle / (1 + sine) - middle


def _given_positions(graph: nx.Graph) -> Floats:
    """Return the nodes' own positions, scaled to the square; empty unless all nodes have one."""
    given = [pos for _, pos in graph.nodes(data="pos")]
    if None in given:
        return np.zeros((0, 2))
    points = np.array(given, dtype=np.float64)
    low, high = points.min(axis=0), points.max(axis=0)
    return np.asarray((2 * points - low - high) / max(float((high - low).max()), 1e-300))


def _bend_around_nodes(graph: nx.Graph, points: Floats, clear: float) -> Bends:
    """Return bends for edges that would pass close to a foreign node: the first that is clear, else the best."""
    bends: dict[tuple[int, int], Floats] = {}
    for i, j in _edges(graph).tolist():
        others = np.delete(points, (i, j), axis=0)
        across = (points[j] - points[i])[::-1] * np.array([-1.0, 1.0])
        best = -np.inf
        for share in (0.0, *BENDS):
            bent = Layout(points, {(min(i, j), max(i, j)): share * across})
            distance = _distance(bent.curve(i, j, 48), others)
            if distance > best:
                best, bends[min(i, j), max(i, j)] = distance, share * across
            if distance > clear:
                break
    return {edge: bend for edge, bend in bends.items() if bend.any()}


def _distance(curve: Floats, points: Floats) -> float:
    return float(np.linalg.norm(curve[:, None] - points, axis=2).min(initial=np.inf))


def _find_groups(graph: nx.Graph) -> list[list[int]]:
    """Return dense groups that few edges join, ordered by their first nodes; empty if there is no such division."""
    if graph.number_of_edges() < len(graph):
        return []
    found = sorted(sorted(group) for group in nx.community.greedy_modularity_communities(graph))
    sizes = [(len(group), graph.subgraph(group).number_of_edges()) for group in found]
    dense = all(inside >= DENSE_GROUP * size * (size - 1) / 2 for size, inside in sizes)
    between = graph.number_of_edges() - sum(inside for _, inside in sizes)
    large = min(size for size, _ in sizes) >= 3 and len(found) > 1
    return found if dense and large and between <= MAX_SHARE_BETWEEN * graph.number_of_edges() else []


def _grouped_layout(graph: nx.Graph, groups: Sequence[Sequence[int]]) -> Layout:
    """Place each group on a circle, rotated to shorten its links to others, and the circles on a circle."""
    reach = 0.62 * sin(pi / len(groups))
    centers = _circle(len(groups)) if len(groups) > 2 else np.array([[-1.0, 0.0], [1.0, 0.0]])
    centers, radius = centers / (1 + reach), reach / (1 + reach)
    group_of = {node: group for group, members in enumerate(groups) for node in members}
    points = np.zeros((len(graph), 2))
    bends: dict[tuple[int, int], Floats] = {}
    for group, members in enumerate(groups):
        linked_centers = [[centers[group_of[j]] for j in graph[i] if group_of[j] != group] for i in members]
        ring = centers[group] + radius * _circle(len(members))
        turns = [np.roll(ring, turn, axis=0) for turn in range(len(members))]
        points[list(members)] = min(turns, key=lambda turn: _sum_link_lengths(turn, linked_centers))
        bends |= dict(_bend_inwards(graph, members, points, centers[group]))
    return Layout(points, bends)


def _sum_link_lengths(points: Floats, linked_centers: Sequence[Sequence[Floats]]) -> float:
    return sum(
        float(np.linalg.norm(point - end)) for point, ends in zip(points, linked_centers, strict=True) for end in ends
    )


def measure_spacing(points: Floats) -> Floats:
    """Return the distance `(n,)` from each node to the closest other one."""
    distances = np.linalg.norm(points[:, None] - points, axis=2)
    np.fill_diagonal(distances, np.inf)
    return np.asarray(distances.min(axis=1))


def _circle(n: int) -> Floats:
    """Return n points on a circle, clockwise from the top."""
    if n == 1:
        return np.zeros((1, 2))
    angle = tau * np.arange(n) / n
    return np.stack([np.sin(angle), -np.cos(angle)], axis=1)


def _radial_positions(tree: nx.Graph) -> Floats:
    """Place the center in the middle, each level on a ring, and each subtree in a sector as wide as its leaves."""
    root = min(nx.center(tree))
    children = nx.bfs_tree(tree, root)
    depth = nx.single_source_shortest_path_length(tree, root)
    points = np.zeros((len(tree), 2))
    leaves = _leaves(children)
    sector = {root: (0.0, tau)}
    for node in children:
        begin, width = sector[node]
        angle = begin + width / 2 - pi / leaves[root]
        points[node] = depth[node] / max(depth.values()) * np.array([np.sin(angle), -np.cos(angle)])
        for child in children[node]:
            share = width * leaves[child] / leaves[node]
            sector[child] = (begin, share)
            begin += share
    return _stretch_to_square(points)


def _leaves(children: nx.DiGraph) -> Mapping[int, int]:
    leaves: dict[int, int] = {}
    for node in reversed(list(children)):
        leaves[node] = sum(leaves[child] for child in children[node]) or 1
    return leaves


def _spring_positions(graph: nx.Graph) -> Floats:
    """Return the spring layout of Kamada and Kawai, started from the circle."""
    start = dict(enumerate(_circle(len(graph))))
    found = nx.kamada_kawai_layout(graph, pos=start, weight=None)
    return _stretch_to_square(np.array([found[node] for node in range(len(graph))]))


def _stretch_to_square(points: Floats) -> Floats:
    """Stretch points to the square from -1 to 1; a line of points stays a line."""
    low, high = points.min(axis=0), points.max(axis=0)
    span = np.where(high - low < 1e-6, 2.0, high - low)
    return np.asarray((2 * points - low - high) / span)


def _is_clear(graph: nx.Graph, layout: Layout, apart: float, clear: float) -> bool:
    """Return whether all nodes keep their distance from other nodes and from foreign edges."""
    return measure_spacing(layout.points).min() > apart and all(
        _distance(layout.curve(i, j, 48), np.delete(layout.points, (i, j), axis=0)) > clear
        for i, j in _edges(graph).tolist()
    )


def _edges(graph: nx.Graph) -> np.ndarray[tuple[int, ...], np.dtype[np.int64]]:
    return np.array([edge for edge in graph.edges if edge[0] != edge[1]], dtype=np.int64)


def _sides(start: Floats, end: Floats, points: Floats) -> Floats:
    """Return, as a sign `(E, n)`, the side of line e on which point p lies."""
    (ax, ay), (px, py) = (end - start).T[:, :, None], (points[None] - start[:, None]).transpose(2, 0, 1)
    return np.asarray(ax * py - ay * px)
