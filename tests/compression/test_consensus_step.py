"""The search for the consensus step: what it returns on a ring of 9, against a search of ten lines, and smaller spaces.

On a ring of 9 with d = 400, top-1 % does best with .04 and random 1 % with .01, as tuned by hand; each gamma of the
grid is 1.44 times the one before.
"""

from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch

from decentral.compression import Space, build_compressor, to_section
from decentral.compression.consensus_step import GRID, count_steps, find_consensus_step
from decentral.compression.reduced_space import ReducedCompression, estimate_contraction, reduce_compression
from decentral.compression.stacking import stack_compressor
from decentral.config.loading import validate_sections
from decentral.errors import ConfigError
from decentral.interface.peer import Block
from decentral.topology import gallery
from decentral.topology.topology import Topology
from tests.compression.entries import EXAMPLE, decoded, drawn, made
from tests.support.combinations import for_each, for_each_row

TOP = {"name": "top-k", "fraction": 0.01}
RANDOM = {"name": "random-k", "fraction": 0.01, "shared": False}
WIDE = Space(400, torch.float32)


def ring(nodes: int, schedule: str = "static") -> Topology:
    return gallery.load(validate_sections(topology={"name": "ring", "schedule": schedule}).topology, nodes, Path())


@pytest.mark.parametrize(("section", "tuned"), [(TOP, 0.04), (RANDOM, 0.01), (TOP | {"fraction": 0.1}, 0.34)])
@pytest.mark.long_except("section2-0.34")
def test_it_finds_what_was_tuned_by_hand_within_one_step_of_the_grid(section: dict[str, Any], tuned: float) -> None:
    nearest = int(np.abs(np.log(np.array(GRID) / tuned)).argmin())
    assert find_consensus_step(ring(9), section, WIDE).gamma in GRID[nearest - 1 : nearest + 2]


def by_hand(W: np.ndarray[Any, Any], k: int, gamma: float, steps: int) -> list[float]:
    """E after every 25 steps of CHOCO-Gossip with top-k, as a share of what it was."""
    x = np.random.default_rng(0).standard_normal((len(W), 400)).astype(np.float32)
    h, left = np.zeros_like(x), []
    for step in range(steps + 1):
        if step % 25 == 0:
            left.append(float(((x - x.mean(axis=0)) ** 2).sum() + ((x - h) ** 2).sum()))
            if not left[-1] < 1e6 * left[0]:
                break
        largest = np.argpartition(-np.abs(x - h), k, axis=1)[:, :k]
        np.put_along_axis(h, largest, np.take_along_axis(x, largest, axis=1), axis=1)
        x = x + np.float32(gamma) * ((W @ h).astype(np.float32) - h)
    return [E / left[0] for E in left[1:]]


@pytest.mark.long
def test_it_is_a_search_of_the_whole_grid() -> None:
    """Giving up early and searching downwards are for speed alone; and E is what the equations say."""
    W = ring(9).schedule.matrix(0).to_dense()
    expected = {gamma: by_hand(W, 20, gamma, 500) for gamma in GRID}
    found = find_consensus_step(ring(9), TOP | {"fraction": 0.05}, WIDE)
    assert found.gamma == min(GRID, key=lambda gamma: expected[gamma][-1])
    assert len(found.trials) < len(GRID)
    for trial in found.trials:
        np.testing.assert_allclose(
            trial.remaining_errors[:4], expected[trial.gamma][: len(trial.remaining_errors)][:4], rtol=0.01
        )


@for_each(name=["bf16", "sign", "top-k then sign", "random-k", "threshold", "int8 to the nearest, blocks of 100"])
def test_the_nodes_are_compressed_together_as_each_is_alone(name: str) -> None:
    alone, x = made(name, 250), drawn(750)
    together = stack_compressor(alone, 3)
    assert torch.equal(decoded(together, x), torch.cat([decoded(alone, part) for part in x.view(3, -1)]))


def test_a_compressor_that_cannot_be_stacked_is_searched_node_by_node(monkeypatch: pytest.MonkeyPatch) -> None:
    together = find_consensus_step(ring(3), {"name": "sign"}, WIDE)
    assert stack_compressor(made(EXAMPLE, 250), 3) is None
    monkeypatch.setattr("decentral.compression.consensus_step.stack_compressor", lambda *_: None)
    alone = find_consensus_step(ring(3), {"name": "sign"}, WIDE)
    assert alone.gamma == together.gamma
    assert alone.trials[0].remaining_errors[0] == pytest.approx(together.trials[0].remaining_errors[0], rel=1e-3)


def test_every_process_finds_the_same() -> None:
    one, other = (find_consensus_step(ring(3), {"name": "qsgd", "unbiased": False}, WIDE) for _ in range(2))
    assert one == other


def test_a_schedule_is_searched_turn_by_turn() -> None:
    """A matching in each turn is not the ring: pairs that average again and again bear a larger step."""
    still, changing = (
        find_consensus_step(ring(4, schedule), TOP | {"fraction": 0.1}, WIDE) for schedule in ("static", "matchings")
    )
    assert still.trials[0].remaining_errors != changing.trials[0].remaining_errors
    assert changing.gamma < 1


def test_what_comes_and_goes_far_down_is_no_divergence() -> None:
    """Sign moves every number by as much, so once all but a few have arrived, E swings by factors of 10, at 1e-8."""
    assert find_consensus_step(ring(3), {"name": "sign"}, Space(1210, torch.float32)).gamma == 1


def test_one_node_needs_no_partner() -> None:
    alone = Topology.static("alone", nx.empty_graph(1), "metropolis")
    assert find_consensus_step(alone, TOP | {"fraction": 0.5}, WIDE).gamma == 1


def test_larger_graphs_have_fewer_steps() -> None:
    assert [count_steps(0.01, nodes) for nodes in (16, 64, 128, 1000)] == [1000, 1000, 500, 250]
    assert count_steps(1.0, 16) == 500


def found(section: dict[str, Any], size: int, *shapes: tuple[int, ...]) -> ReducedCompression:
    starts = np.cumsum([0, *(int(np.prod(shape)) for shape in shapes)])
    layout = tuple(Block(str(i), shape, int(starts[i])) for i, shape in enumerate(shapes))
    return reduce_compression(to_section(section), Space(size, torch.float32, layout))


@for_each_row(
    ("section", "size", "k", "scale"),
    [
        (TOP, 400, 4, 1.0),
        (TOP, 10**6, 10, 1.0),
        ({"name": "top-k", "k": 250_000}, 10**6, 250, 1.0),
        ({"name": "top-k", "k": 1000}, 10**6, 8, 0.125),
        ({"name": "top-k", "k": 1}, 400, 3, 1 / 3),
        ({"name": "threshold", "k": 1000}, 10**6, 8, 0.125),
        ({"name": "random-k", "k": 100_000}, 10**6, 100, 1.0),
        ({"name": "block-top-k", "block": 4000, "keep": 400}, 10**6, 100, 1.0),
        ({"name": "block-top-k", "block": 1000, "keep": 1}, 10**6, 8, 0.125),
    ],
)
def test_a_count_is_scaled_with_the_numbers(section: dict[str, Any], size: int, k: int, scale: float) -> None:
    made = found(section, size)
    assert (made.section.k, made.space.size) == (k, min(size, 1000))
    assert made.scale == pytest.approx(scale, rel=1e-3)


def test_what_does_not_depend_on_the_count_stays() -> None:
    for name, size in {"sign": 1000, "int8": 1000, "block-top-k": 7 * 128, "natural": 1000}.items():
        made = found({"name": name}, 10**6)
        assert (made.section.model_dump(), made.space.size, made.scale) == (
            to_section({"name": name}).model_dump(),
            size,
            1.0,
        )


def test_one_norm_for_many_numbers_keeps_less_of_each() -> None:
    """qsgd's omega grows with sqrt(d): what converges with 1000 numbers would diverge with a million."""
    made = found({"name": "qsgd", "unbiased": False}, 10**6)
    assert made.scale == pytest.approx((1 + np.sqrt(1000) / 7) / (1 + np.sqrt(10**6) / 7))


def test_of_tensors_that_of_which_least_is_sent_decides() -> None:
    """One of 150 numbers is sent of the second tensor, and one of 100 of the first."""
    shapes = ((10, 100), (150,))
    made = found(TOP | {"per": "tensor"}, 1150, *shapes)
    assert (made.section.k, made.space.size, made.space.layout) == (8, 1000, ())
    assert made.scale == pytest.approx(1 / 150 / 0.008, rel=1e-3)
    quantized = found({"name": "qsgd", "levels": 7, "per": "tensor", "unbiased": False}, 10**6 + 150, (10**6,), (150,))
    assert quantized.scale == pytest.approx((1 + np.sqrt(1000) / 7) / (1 + np.sqrt(10**6) / 7))


@for_each_row(
    ("section", "message"),
    [
        ({"name": "qsgd", "bits": 8, "levels": 15}, "found both bits 8 and levels 15; give one of them"),
        ({"name": "qsgd", "per": "tensor", "block": 64}, "found both per: tensor and block 64; give one of them"),
        (
            TOP | {"values": {"name": "qsgd", "per": "tensor"}},
            "values with per: tensor of a top-k that selects from all tensors together; omit per, or use",
        ),
    ],
)
def test_options_that_exclude_each_other(section: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        build_compressor(section, WIDE)


def test_a_sketch_counts_as_shared_random_k_of_the_same_share() -> None:
    made = found({"name": "sketch", "fraction": 0.0625}, 10**6)
    assert (made.section.name, made.section.shared, made.section.k) == ("random-k", True, 62)


def test_a_small_matrix_stays_and_of_large_ones_that_of_which_least_is_sent_decides() -> None:
    small = found({"name": "low-rank", "rank": 2}, 20 * 30 + 7, (20, 30), (7,))
    assert (small.section.rank, small.space.layout[0].shape, small.scale) == (2, (20, 30), 1.0)
    large = found({"name": "low-rank", "rank": 4}, 256 * 1024 + 600, (20, 30), (256, 1024))
    side = large.space.layout[0].shape[0]
    share = 4 * (1 / 16 + 1 / 32) ** 2
    assert large.section.rank == 1
    assert large.scale * 4 / side == pytest.approx(share)
    vectors = found({"name": "low-rank"}, 50, (50,))
    assert (vectors.section.name, vectors.scale) == ("none", 1.0)


@pytest.mark.parametrize("section", [{"name": "qsgd"}, {"name": "random-k", "unbiased": True}])
def test_a_compressor_that_may_lose_more_than_there_is_is_refused(section: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match="no consensus step helps"):
        found(section, 10**6)


def test_values_that_are_hardly_rounded_count_as_they_are() -> None:
    assert found(TOP | {"values": "bf16"}, 10**6).section.values.name == "none"
    assert found(TOP | {"values": "sign"}, 10**6).section.values.name == "sign"


def test_what_is_kept_by_a_chain_is_the_product() -> None:
    chain = build_compressor(TOP | {"values": {"name": "sign"}}, Space(10_000, torch.float32))
    assert estimate_contraction(chain) == pytest.approx(0.01 * 2 / np.pi)
