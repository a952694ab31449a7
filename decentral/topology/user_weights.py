"""Warnings about the weights in a user's graph: unused, or not quite the matrix that they seem to be."""

from collections.abc import Iterator, Sequence

import networkx as nx
import numpy as np

from decentral import config
from decentral.errors import ConfigError, Notice
from decentral.topology.mixing import FLOAT32_TOLERANCE, MixingMatrix, given_matrix, metropolis_matrix
from decentral.topology.stochastic_matrices import TOLERANCE

ROUNDING = 1e-4
"""Largest difference at which weights, written with a few decimals, count as those of metropolis."""

NEGLIGIBLE = 1e-9
"""Share of the largest weight below which an edge is probably a rounding error, or not meant as an edge."""


def collect_weight_warnings(
    turns: Sequence[nx.Graph], source: str, section: config.Topology, chosen: bool
) -> Iterator[Warning]:
    """Yield warnings about the edges' weights; none if they are used as they are, or carry no information.

    Args:
        turns: validated graphs.
        source: the file's name.
        section: of the experiment.
        chosen: True if the experiment or the file specifies which weights to use.
    """
    weighted = [graph for graph in turns if any(weight is not None for _, _, weight in graph.edges(data="weight"))]
    for graph in weighted:
        if (text := _describe_negligible_weights(graph)) is not None:
            yield UserWarning(f"{source}: {text}")
            break
    if section.weights == "given":
        yield from (Notice(f"{source}: {text}") for text in _explain_given_weights(weighted, source))
    elif not chosen:
        unused = next(filter(None, map(_explain_unused_weights, weighted)), None)
        if unused is not None and section.schedule.name == "matcha":
            unused = "`schedule: matcha` sets its own mixing weights"
        if unused is not None:
            yield Notice(f"{source}: the edges' weights are not used; {unused}")


def _explain_unused_weights(graph: nx.Graph) -> str | None:
    """Explain how to use the weights of an undirected graph; return None if metropolis loses no information."""
    edges = [(i, j, 1.0 if weight is None else weight) for i, j, weight in graph.edges(data="weight")]
    rows, columns, weights = (np.array(values) for values in zip(*edges, strict=True))
    if (weights == 1).all() or np.abs(metropolis_matrix(graph).sparse[rows, columns] - weights).max() <= ROUNDING:
        return None
    try:
        given_matrix(graph)
    except ConfigError:
        needed = "`weights: given` applies them if those of each node sum to 1"
        return f"{needed}, `weights: metropolis` ignores them" if (weights != weights[0]).any() else None
    return "use `weights: given` to apply them, or `weights: metropolis` to ignore them"


def _describe_negligible_weights(graph: nx.Graph) -> str | None:
    weights = {(i, j): weight for i, j, weight in graph.edges(data="weight") if i != j and weight is not None}
    least = NEGLIGIBLE * max(weights.values(), default=0.0)
    found = [edge for edge, weight in weights.items() if weight <= least]
    if not found:
        return None
    i, j = found[0]
    return (
        f"{len(found):,} of {len(weights):,} edges, such as {i}-{j}, have a weight of {weights[i, j]:g} but still "
        "count as edges; remove them if they are not meant as edges"
    )


def _measure_correction(graph: nx.Graph, matrix: MixingMatrix) -> float:
    """Return the largest difference between a weight in a graph and in its matrix."""
    edges = [edge for edge in graph.edges(data="weight") if edge[2] is not None]
    senders, receivers, weights = (np.array(values) for values in zip(*edges, strict=True))
    return float(np.abs(matrix.sparse[receivers, senders] - weights).max())


def _explain_given_weights(weighted: Sequence[nx.Graph], source: str) -> Iterator[str]:
    """Yield how the given weights make another matrix than the one that the user may have in mind."""
    matrices = [(graph, given_matrix(graph)) for graph in weighted]
    if any(graph.is_directed() and matrix.kind != "symmetric" for graph, matrix in matrices):
        yield (
            "an edge's weight is what its second node applies to what the first one sends; a matrix whose row i has "
            "the weights that node i applies must be transposed"
        )
    if (change := max((_measure_correction(*pair) for pair in matrices), default=0.0)) > FLOAT32_TOLERANCE:
        yield f"its rounded weights were corrected by up to {change:.1g}, so that those of each node sum to 1"
    for graph, matrix in matrices:
        own = {node for node, _, weight in nx.selfloop_edges(graph, data="weight") if weight is not None}
        kept = matrix.sparse.diagonal()
        missing = [node for node in graph if node not in own and kept[node] > TOLERANCE]
        if missing and (own or source.endswith(".npy")):
            node = missing[0]
            yield (
                f"no self-weight for {len(missing):,} of {len(graph):,} nodes, such as node {node}, which gets 1 minus "
                f"the weights of its edges: {kept[node]:g}"
            )
            return
