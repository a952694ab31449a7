"""The outer momentum of streams lets no disagreement grow."""

import networkx as nx
import numpy as np
import pytest
import torch

from decentral.algorithms.streaming.groups import build_streams, color_streams
from decentral.algorithms.streaming.outer_momentum import OuterMomentum
from decentral.algorithms.streaming.scheduled import ScheduledStreams
from decentral.algorithms.updates.inner_step import OUTER_MOMENTA, PASS_OUTER_MOMENTA
from decentral.compression.fused_pass import begin_pass
from decentral.topology import gallery
from decentral.topology.topology import Topology
from tests.topology.gallery_files import load

NODES = {"fat_tree": 16, "florentine": 15, "karate": 34, "les_miserables": 77}


def compute_growth(graph: Topology, groups: str, mu: float, *, in_turns: bool) -> float:
    """Return the spectral radius of a pass without gradients, apart from the eigenvalue 1 of equal models.

    A pass is linear in all models and anchors, so unit vectors in their place give its matrix.

    Args:
        in_turns: whether a node takes an outer step before each of its averages, and not only before the first.
    """
    streams = build_streams(graph, groups, 16)
    order = [index for color in color_streams(streams) for index in sorted({*color.values()})]
    options = ScheduledStreams(outer_momentum=mu, streams=streams)
    matrix = torch.eye(2 * graph.nodes, dtype=torch.float64)
    models, anchors = matrix.chunk(2)
    momenta = [OuterMomentum.start_at(anchor, options) for anchor in anchors]
    part = slice(0, len(matrix))
    for lap in range(2):  # the first one sets the counts of steps
        matrix.copy_(torch.eye(len(matrix)))
        for index in order:
            members = [*streams[index].members]
            for node in members:
                if in_turns or momenta[node].steps.get(0, 0) == lap:
                    fused = begin_pass(models[node], 1)
                    fused.scale(models[node], momenta[node].step(fused, part, models[node].clone(), options))
                    fused.run()
            mean = models[members].mean(0)
            for node in members:
                fused = begin_pass(mean, 1)
                change = mean - models[node]
                momenta[node].follow(fused, index, part, change, options, has_stepped=True)
                fused.run()
            models[members] = mean
    eigenvalues = np.linalg.eigvals(matrix.numpy())
    return float(np.abs(np.delete(eigenvalues, np.abs(eigenvalues - 1).argmin())).max())


@pytest.mark.parametrize("name", gallery.list_names())
@pytest.mark.long_except("hypercube", "star")
def test_disagreement_shrinks_on_every_graph(name: str) -> None:
    graph = load(name, NODES.get(name, 32), weights=None)
    for groups in ("cliques", "edges") if any(nx.triangles(nx.Graph(graph.graph)).values()) else ("edges",):
        for mu in {*OUTER_MOMENTA.values(), *PASS_OUTER_MOMENTA.values()}:
            for in_turns in (False, True):
                assert compute_growth(graph, groups, mu, in_turns=in_turns) < 1, (groups, mu, in_turns)
