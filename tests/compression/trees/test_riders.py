"""Bytes that ride within the trees' messages, against NumPy."""

from functools import partial

import networkx as nx
import numpy as np
import pytest
import torch

from decentral.compression.trees.bucket import BucketProgram, take_maxima
from decentral.compression.trees.matrix import Matrix
from decentral.compression.trees.memory import TreeMemory
from decentral.compression.trees.riders import Riders
from decentral.compression.trees.routes import BucketRoutes
from decentral.compression.trees.row_scales import ScaleCode, find_shares, take_largest_scales
from decentral.topology.trees.graphs import read_graphs
from decentral.topology.trees.hops import Stage
from tests.compression.trees.stages import run_stages

CPU = torch.device("cpu")
SIZES = (700, 3)


@pytest.mark.parametrize("graph", [nx.complete_graph(5), nx.path_graph(5), nx.wheel_graph(5)], ids=str)
def test_each_rider_is_combined_by_its_rule_beside_an_exact_mean(graph: nx.Graph) -> None:
    packing = read_graphs([graph], 5, warns=False).packing
    random = np.random.default_rng(0)
    given = [random.integers(256, size=(5, size), dtype=np.uint8) for size in SIZES]
    gradients = torch.from_numpy(random.normal(size=(5, 999))).float()
    mean = gradients.mean(0)
    stages = []
    found = []
    for node, gradient in enumerate(gradients):
        routes = BucketRoutes([Matrix(27, 37)], packing, node, 32, riders=SIZES)
        program = BucketProgram(routes, 5, CPU)
        operands = program.allocate(gradient, gradient[:0], TreeMemory().nonfinite, 1)
        riders = Riders(routes, (take_largest_scales, take_maxima), CPU)
        blocks, vectors = riders.allocate()
        found.append([vector[:size] for vector, size in zip(vectors, SIZES, strict=True)])
        for vector, content in zip(found[-1], given, strict=True):
            vector.copy_(torch.from_numpy(content[node]))
        riders.write(blocks, operands.messages)
        hops = program.list_hop_stages(gradient, operands, partial(riders.combine, operands.messages))
        stages.append([*hops, Stage(partial(riders.read, blocks, operands.messages))])
    run_stages(stages)
    torch.testing.assert_close(gradients, mean.expand(5, -1))
    for halves, maxima in found:
        np.testing.assert_array_equal(halves, 16 * (given[0] // 16).max(0) + (given[0] % 16).max(0))
        np.testing.assert_array_equal(maxima, given[1].max(0))


@pytest.mark.parametrize("unit", [1e-30, 1.0, 1e30])
def test_a_scale_is_the_next_power_of_four_above_a_rows_share_of_the_peak(unit: float) -> None:
    peaks = unit * torch.tensor([[1.0, 0.3, 0.2, 0.01, 1e-12, 0.0], [0.0] * 6])
    code = ScaleCode(CPU)
    scales = code.unpack(code.pack(find_shares(peaks).view(-1)), 12)
    assert scales.tolist() == [1, 1, 1 / 4, 1 / 64, 4**-14] + [0] * 7
