"""The merged model is the mean to 16 bits, the same at all nodes, and takes half the bytes of float32."""

from math import sqrt
from threading import Barrier
from typing import Any

import networkx as nx
import pytest
import torch
from torch import Tensor

from decentral.interface.peer import Block
from decentral.runtime.launch.world import World
from decentral.runtime.merge import BLOCK, merge_models
from decentral.runtime.transport.messaging import channel
from tests.contract.ranks import on_ranks
from tests.transport.groups.test_graph_group import link
from tests.transport.survival.test_membership import end, fall_silent

LAYOUT = Block("tiny", (3,), 0), Block("large", (9, 111), 3), Block("same", (301,), 1002), Block("zero", (8,), 1303)
NODES = 4


def draw_model(node: int, dtype: torch.dtype = torch.float32) -> Tensor:
    own, common = torch.Generator().manual_seed(node), torch.Generator().manual_seed(99)
    tiny, large = 1e-9 * torch.randn(3, generator=own), 50 * torch.randn(999, generator=own)
    large[:2] = -300.0
    large[BLOCK : BLOCK + 2] = torch.tensor([300.0, -300.0])  # the ends of the integers' range
    same = torch.cat([torch.randn(300, generator=common), torch.tensor([-torch.inf])])
    return torch.cat([tiny, large, same, torch.zeros(8)]).to(dtype)


def assert_is_mean(merged: Tensor, weights: dict[int, float]) -> None:
    mean = sum(draw_model(node, merged.dtype).double() * w for node, w in weights.items()) / sum(weights.values())
    for parameter in LAYOUT[:2]:
        error = (parameter.of(merged) - parameter.of(mean)).abs().max()
        assert 0 < error < 1e-4 * sqrt(NODES) * parameter.of(mean).abs().max()


def merge(driver: Any, weight: float | None = None, dtype: torch.dtype = torch.float32) -> Any:
    (node,) = driver.hosted_nodes
    x = draw_model(node, dtype) * (weight or 1)
    return merge_models(driver, {node: x}, weight and {node: weight}, LAYOUT)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("graph", "wire", "dtype"),
    [
        (nx.complete_graph, "gloo", torch.float32),
        (nx.path_graph, "gloo", torch.float64),
        (nx.path_graph, "shared-memory", torch.float32),
    ],
)
def test_all_get_the_same_mean_and_equal_blocks_keep_their_bits(graph: Any, wire: str, dtype: torch.dtype) -> None:
    def work(world: World) -> Any:
        driver = link(world, graph(NODES))
        try:
            return merge(driver, dtype=dtype)
        finally:
            driver.close()

    first, *others = on_ranks(NODES, work, wire=wire)
    assert all(torch.equal(other.model, first.model) for other in others)
    assert_is_mean(first.model, dict.fromkeys(range(NODES), 1.0))
    assert torch.equal(first.model[1002:], draw_model(0, dtype)[1002:])
    assert 1 < first.nbytes / (2 * 3 / 4 * 2 * len(first.model)) < 1.06


def test_weights_count_and_a_node_may_die_between_the_two_sums(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channel, "FAILED_CLOSE_TIMEOUT_S", 0.1)
    weights, together = {0: 1.0, 1: 1e-6, 2: 0.5}, Barrier(3)

    def work(world: World) -> Any:
        driver = link(world, nx.cycle_graph(NODES))
        if world.rank not in weights:
            driver.gather({world.rank: [0.0]})
            driver.add_up({world.rank: torch.ones(1 + 2 * 8, dtype=torch.float64)})
            return fall_silent(driver)
        try:
            return merge(driver, weights[world.rank]).model
        finally:
            end(driver, together)

    first, *others, _ = on_ranks(NODES, work, survive=True)
    assert all(torch.equal(other[:1002], first[:1002]) for other in others)
    assert_is_mean(first, weights)
