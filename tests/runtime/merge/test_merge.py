"""The merged model is nearer to the mean than the models are, the same at all nodes, and takes few bits a number."""

from threading import Barrier
from typing import Any

import networkx as nx
import pytest
import torch
from torch import Tensor

from decentral.interface.peer import Block
from decentral.runtime.drivers.lockstep import LockstepDriver
from decentral.runtime.launch.world import World
from decentral.runtime.merge import BLOCK, merge_models
from decentral.runtime.merge.low_digits import count_words, pack_rows, unpack_rows
from decentral.runtime.transport.messaging import channel
from tests.algorithms.contract.ranks import on_ranks
from tests.runtime.survival.protocol.member_jobs import end, fall_silent
from tests.runtime.transport.groups.linked_pairs import link

LARGE = 8 * BLOCK + 7
LAYOUT = (
    Block("tiny", (40,), 0),
    Block("large", (LARGE,), 40),
    Block("same", (301,), 40 + LARGE),
    Block("zero", (8,), 341 + LARGE),
)
NODES, SPREAD = 4, 0.01


def draw_model(node: int, dtype: torch.dtype = torch.float32) -> Tensor:
    own, common = torch.Generator().manual_seed(node), torch.Generator().manual_seed(99)
    near = torch.randn(40 + LARGE, generator=common) + SPREAD * torch.randn(40 + LARGE, generator=own)
    near[50:60] = 0.0  # as if pruned
    same = torch.cat([torch.randn(300, generator=common), torch.tensor([-torch.inf])])
    return torch.cat([1e-9 * near[:40], 50 * near[40:], same, torch.zeros(8)]).to(dtype)


def assert_is_mean(merged: Tensor, weights: dict[int, float]) -> None:
    mean = sum(draw_model(node, merged.dtype).double() * w for node, w in weights.items()) / sum(weights.values())
    for parameter in LAYOUT[:2]:
        error, distance = (parameter.of(x - mean).norm() for x in (merged, draw_model(0)))
        assert 0 < error < 0.6 * distance


def merge_in_simulator(models: list[Tensor], weights: list[float] | None = None) -> tuple[Tensor, float]:
    """Return the merged model, and the bits of a number."""
    vectors = {node: x * (weights[node] if weights else 1) for node, x in enumerate(models)}
    driver = LockstepDriver([None] * len(models))  # type: ignore[list-item]
    model, _, nbytes = merge_models(driver, vectors, weights and dict(enumerate(weights)), LAYOUT)  # type: ignore[arg-type]
    return model, 8 * nbytes / (2 - 2 / len(models)) / len(model)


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
    assert torch.equal(first.model[LAYOUT[2].start :], draw_model(0, dtype)[LAYOUT[2].start :])
    assert not first.model[50:60].any()
    assert 7 < 8 * first.nbytes / (2 * 3 / 4 * len(first.model)) < 8.2


@pytest.mark.parametrize("nodes", [2, 64])
def test_neither_bits_nor_error_grow_with_the_nodes(nodes: int) -> None:
    merged, bits = merge_in_simulator([draw_model(node) for node in range(nodes)])
    assert_is_mean(merged, dict.fromkeys(range(nodes), 1.0))
    assert bits < 8.2


def test_equal_models_send_only_their_summary() -> None:
    merged, bits = merge_in_simulator([draw_model(0)] * 3)
    assert torch.equal(merged, draw_model(0))
    assert bits < 0.7


def test_a_block_in_which_one_number_is_far_off_is_sent_again() -> None:
    """No estimate of its block's spread covers it, so the first sum gives every node another wrong number."""
    models = [draw_model(node) for node in range(8)]
    bits = merge_in_simulator(models)[1]
    models[5][100] += 1000
    merged, more_bits = merge_in_simulator(models)
    torch.testing.assert_close(merged[40 : 40 + BLOCK], torch.stack(models).mean(0)[40 : 40 + BLOCK], rtol=0, atol=0.05)
    assert more_bits > bits + 16 * BLOCK / len(merged)


def test_models_that_are_far_apart_are_merged_to_16_bits() -> None:
    models = [torch.randn(len(draw_model(0)), generator=torch.Generator().manual_seed(node)) for node in range(4)]
    merged, bits = merge_in_simulator(models)
    torch.testing.assert_close(merged, torch.stack(models).mean(0), rtol=0, atol=4e-4)
    assert 16 < bits < 16.7


def test_a_node_that_hardly_counts_may_be_far_off() -> None:
    """It needs the result too, which takes more bits; but it makes it no coarser."""
    merged, bits = merge_in_simulator([draw_model(0), draw_model(1), draw_model(2) * 1.2], [1.0, 1.0, 1e-6])
    assert_is_mean(merged, {0: 1.0, 1: 1.0})
    assert 9 < bits < 17


def test_a_number_that_is_not_finite_at_one_node_shows_in_its_block_only() -> None:
    models = [draw_model(node) for node in range(3)]
    models[1][45] = torch.nan
    is_nan = merge_in_simulator(models)[0].isnan()
    assert is_nan[45]
    assert is_nan.sum() <= BLOCK


def test_a_node_that_is_not_measured_gets_the_mean_of_the_others() -> None:
    def work(world: World) -> Tensor:
        driver = link(world, nx.complete_graph(3))
        driver.measure_without([2])
        x = draw_model(world.rank)
        x[: LAYOUT[2].start] *= -3 if world.rank == 2 else 1
        try:
            return merge_models(driver, {world.rank: x}, None, LAYOUT).model
        finally:
            driver.close()

    first, *others = on_ranks(3, work)
    assert all(torch.equal(other, first) for other in others)
    assert_is_mean(first, {0: 1.0, 1: 1.0})


@pytest.mark.parametrize("bits", [7, 8, 11, 16])
def test_low_digits_give_a_sum_exactly_as_far_as_the_guess_reaches(bits: int) -> None:
    terms = torch.randint(-(2**15), 2**15, (5, 4, 29), generator=torch.Generator().manual_seed(bits))
    total, words, half = terms.sum(0), sum(pack_rows(each, bits) for each in terms), 2 ** (bits - 1)
    guess = total + torch.tensor([half, 1 - half, 0, 0])[:, None]
    guess[2, 28] += half + 1
    guess[3, 0] -= half
    found, is_wrong = unpack_rows(words, guess, bits)
    assert torch.equal(found[:2], total[:2])
    assert is_wrong.tolist() == [False, False, True, True]
    assert words.shape == (4, count_words(29, bits))


def test_weights_count_and_a_node_may_die_between_two_sums(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channel, "FAILED_CLOSE_TIMEOUT_S", 0.1)
    weights, together = {0: 1.0, 1: 1e-6, 2: 0.5}, Barrier(3)

    def work(world: World) -> Any:
        driver = link(world, nx.cycle_graph(NODES))
        if world.rank not in weights:
            driver.gather({world.rank: [0.0]})
            driver.add_up({world.rank: torch.ones(1 + 11 * 12)})
            return fall_silent(driver)
        try:
            return merge(driver, weights[world.rank]).model
        finally:
            end(driver, together)

    first, *others, _ = on_ranks(NODES, work, survive=True)
    assert all(torch.equal(other[: LAYOUT[2].start], first[: LAYOUT[2].start]) for other in others)
    assert_is_mean(first, weights)
