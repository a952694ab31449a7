"""The battery of robust aggregation: rules and attacks against their equations, identities, and equal bits on ranks."""

from itertools import cycle
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from pydantic import TypeAdapter
from torch import Tensor

from decentral.algorithms import ALGORITHMS
from decentral.algorithms.robust.aggregation import Neighborhood, RuleSection
from decentral.algorithms.robust.attacks import AttackSection
from decentral.config.loading import validate_sections
from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm
from decentral.runtime.launch.world import World
from decentral.runtime.planning.method_loading import build_algorithm
from decentral.topology.topology import Topology
from tests.algorithms.contract import oracle, oracle_robust
from tests.algorithms.contract.cases import dry
from tests.algorithms.contract.problems import Quadratics, dense, flat, graph, shipped
from tests.algorithms.contract.ranks import WIRES, on_ranks
from tests.algorithms.contract.runs import Run, play, same, sgd, simulate
from tests.algorithms.contract.stepped_rank import build_rank
from tests.support.combinations import for_each

NAMES = ("nearest-neighbors", "clipping", "trimmed-mean", "geometric-median", "krum", "multi-krum", "median")
RULES: list[dict[str, Any]] = [{"name": name} for name in NAMES]
BUCKETED = [{"name": name, "bucket_size": 2} for name in NAMES[2:]]
ATTACKS = ("sign-flip", "alie", "foe", "mimic", "dissensus", "nan", "noise")
OVERLAPPED = {"name": "dsgd", "order": "adapt-while-communicate"}
PROTECTABLE: list[dict[str, Any]] = [
    *({"name": name} for name in ("dsgd", "qg-dsgdm", "qg-dadam", "decentlam", "epidemic", "delayed-dsgd")),
    {"name": "local-descent", "every": 2},
    *({"name": name, "every": 2} for name in ("dsgd", "gasloc", "noloco")),
    OVERLAPPED,
    {"name": "slowmo", "every": 2, "average": "none"},
    {"name": "sparta", "fraction": 0.5},
    {"name": "sparta", "fraction": 0.5, "order": "adapt-while-communicate"},
]
ROUNDS, STEPS = 3, {"lr": 0.05, "weight_decay": 0.1, "drop": 2}
to_rule, to_attack = (TypeAdapter(section).validate_python for section in (RuleSection, AttackSection))


def build(section: Any) -> Any:
    return build_algorithm(validate_sections(algorithm=section).algorithm, sgd(**STEPS), Path())


def robust(rule: Any, attack: Any = None, of: Any = "dsgd", **more: Any) -> Any:
    return build({"name": "robust", "of": of, "aggregation": rule, "attack": attack, **more})


def run(algorithm: Algorithm, topology: Topology) -> Run:
    problem = Quadratics.draw(topology.nodes, noisy_rounds=ROUNDS)
    return simulate(algorithm, topology, problem.answers(), problem.starts(), ROUNDS, poison=True)


def assert_equations(algorithm: Algorithm, on: Topology, equations: Any, rule: Any, attack: Any, **more: Any) -> None:
    problem, W = Quadratics.draw(on.nodes, noisy_rounds=ROUNDS), oracle_robust.RobustMixing(dense(on), rule, attack)
    expected = equations(problem.starts(), W, problem.gradients(), oracle.Sgd(**STEPS), ROUNDS, **more)
    np.testing.assert_allclose(run(algorithm, on).final, expected, rtol=0, atol=1e-10)


def around(rows: Tensor, node: int = 0) -> Neighborhood:
    weights = dict.fromkeys(range(len(rows)), 1 / len(rows))
    return Neighborhood(node, dict(enumerate(rows)), weights, lambda _: np.random.default_rng(0))


def draw(count: int) -> Tensor:
    return torch.from_numpy(np.random.default_rng(3).standard_normal((count, 6)))


@pytest.mark.diagonal
@pytest.mark.parametrize("name", ATTACKS)
@pytest.mark.parametrize("rule", [*RULES, *BUCKETED[:2], {"name": "clipping", "radius": 0.5}, {"name": "mean"}])
def test_each_rule_computes_its_equations_under_each_attack(rule: dict[str, Any], name: str) -> None:
    attack = {"name": name, "nodes": [0, 7]}
    assert_equations(robust(rule, attack), shipped("two_cliques", 11), oracle.adapt_then_combine, rule, attack)


@pytest.mark.parametrize("rule", [{**rule, "f": 2} for rule in RULES + BUCKETED])
@pytest.mark.long_except(every=5)
def test_so_it_does_with_two_liars_and_overlap(rule: dict[str, Any]) -> None:
    attack, on = {"name": "dissensus", "nodes": [0, 7]}, shipped("complete", 13)
    assert_equations(robust(rule, attack, OVERLAPPED), on, oracle.adapt_while_communicate, rule, attack)


@for_each(name=ATTACKS)
def test_monna_computes_its_equations(name: str) -> None:
    attack, rule = {"name": name, "nodes": [1, 4]}, {"name": "nearest-neighbors", "f": 2}
    algorithm = build({"name": "monna", "f": 2, "momentum": 0.8, "attack": attack})
    assert_equations(algorithm, graph("complete-8"), oracle_robust.monna, rule, attack, beta=0.8)


@for_each(rule=[RULES[0], RULES[1], RULES[2], RULES[5], BUCKETED[0]])
def test_without_liars_to_withstand_it_is_the_mean(rule: dict[str, Any]) -> None:
    torch.testing.assert_close(to_rule({**rule, "f": 0}).aggregate(around(draw(8))), draw(8).mean(0))


@for_each(of=PROTECTABLE)
def test_clipping_with_an_endless_radius_is_the_method_itself(of: dict[str, Any]) -> None:
    on, algorithm = graph("path-4"), robust({"name": "clipping", "radius": 1e300}, of=of)
    plain, clipped = run(build(of), on), run(algorithm, on)
    np.testing.assert_allclose(clipped.models, plain.models, rtol=0, atol=1e-10)
    assert clipped.bytes_sent == plain.bytes_sent
    assert dry(algorithm, on, 1, ROUNDS, torch.float64).bytes_sent == plain.bytes_sent[1]


@for_each(of=PROTECTABLE)
def test_lies_reach_every_method_and_a_rule_keeps_them_out(of: dict[str, Any]) -> None:
    attack = {"name": "sign-flip", "nodes": [3], "strength": 1e9}
    plain, trimmed = (run(robust(rule, attack, of), graph("complete-4")).final for rule in ("mean", "trimmed-mean"))
    assert np.abs(trimmed).max() < 10 < 1e6 < np.abs(plain[:3]).max()


def test_every_method_that_allows_a_rule_is_tested() -> None:
    default = Algorithm.allows_robust_aggregation
    allowing = {name for name, kind in ALGORITHMS.items() if kind.allows_robust_aggregation not in (default, False)}
    assert allowing | {"slowmo"} == {of["name"] for of in PROTECTABLE}  # slowmo by an option


@for_each(
    rule=RULES + BUCKETED, lie=[0.1, -1e6, 7e18, 3e38, torch.inf, torch.nan], dtype=[torch.float32, torch.bfloat16]
)
def test_equal_honest_models_stay_whatever_liars_send(rule: dict[str, Any], lie: float, dtype: torch.dtype) -> None:
    """With as few vectors as the rule accepts."""
    built = to_rule({**rule, "f": 2})
    rows = draw(1).to(dtype).repeat(built.count_required_vectors()[0], 1)
    rows[1], rows[2] = lie, 5.0
    assert torch.equal(built.aggregate(around(rows)), rows[0])


@for_each(rule=RULES)
def test_order_and_origin_do_not_matter(rule: dict[str, Any]) -> None:
    built, rows, order = to_rule({**rule, "f": 2}), draw(8), [5, 2, 0, 7, 1, 6, 3, 4]
    torch.testing.assert_close(built.aggregate(around(rows[order] + 9, node=2)), built.aggregate(around(rows)) + 9)


def test_with_too_few_neighbors_in_a_turn_a_node_keeps_its_model() -> None:
    assert torch.equal(to_rule("krum").aggregate(around(draw(4), node=1)), draw(4)[1])


def test_at_the_geometric_median_the_directions_to_all_models_cancel() -> None:
    apart = draw(7) - to_rule({"name": "geometric-median", "iterations": 100}).aggregate(around(draw(7)))
    assert (apart / apart.norm(dim=1, keepdim=True)).sum(0).norm() < 1e-9


@for_each(distance=[0.1, 3.0, 1e12], radius=[0.0, 0.5])
def test_a_clipped_neighbor_moves_a_node_by_at_most_its_weight_times_the_radius(distance: float, radius: float) -> None:
    rule, rows = to_rule({"name": "clipping", "radius": radius}), draw(5)
    rows[4] = rows[0]
    before = rule.aggregate(around(rows))
    rows[4, 2] += distance
    assert float(torch.dist(rule.aggregate(around(rows)), before)) == pytest.approx(min(distance, radius) / 5)


@for_each(radius=[0.5, None])
def test_clipping_keeps_the_mean_only_with_one_radius_for_all(radius: float | None) -> None:
    starts = Quadratics.draw(8).starts()
    final = simulate(robust({"name": "clipping", "radius": radius}), graph("ring-8"), flat(8), starts, 1).final
    assert np.allclose(final.mean(0), (1 - 0.05 * 0.1) * starts.mean(0)) == (radius is not None)


def test_dissensus_freezes_plain_gossip_but_not_clipping() -> None:
    rows, mean = draw(5), to_rule("mean")
    lied = to_attack({"name": "dissensus", "nodes": [4], "strength": 1}).corrupt(around(rows), mean)
    torch.testing.assert_close(mean.aggregate(lied), rows[0], rtol=0, atol=1e-14)
    honest = rows[:4].mean(0)
    assert torch.dist(to_rule("clipping").aggregate(lied), honest) < 0.9 * torch.dist(rows[0], honest)


@for_each(name=["alie", "foe"])
def test_liars_take_the_worst_of_the_strengths_that_they_try(name: str) -> None:
    rows, rule = draw(9), to_rule({"name": "nearest-neighbors", "f": 2})

    def harm(**options: float) -> float:
        lied = to_attack({"name": name, "nodes": [7, 8], **options}).corrupt(around(rows), rule)
        return float(torch.dist(rule.aggregate(lied), rows[:7].mean(0)))

    assert harm(strength=32, tries=7) == max(harm(strength=32 / 2**k) for k in range(7)) > harm(strength=32)


@pytest.mark.parametrize("wire", [pytest.param(w, marks=[pytest.mark.long] * (w != "shared-memory")) for w in WIRES])
def test_ranks_give_the_same_bits(wire: str) -> None:
    on, problem = shipped("complete", 5), Quadratics.draw(5, noisy_rounds=ROUNDS)
    starts = torch.from_numpy(problem.starts()).float()
    algorithms = [
        robust(rule, {"name": name, "nodes": [1]}, OVERLAPPED if index % 2 else "qg-dsgdm")
        for index, (rule, name) in enumerate(zip([*RULES, BUCKETED[0]], cycle(ATTACKS)))
    ]

    def work(world: World) -> list[Run]:
        runs = []
        for epoch, algorithm in enumerate(algorithms):
            driver = build_rank(world, on, problem.gradient(world.rank, torch.float32), 7, epoch, 128)
            try:
                runs.append(play(algorithm, driver, on, starts, ROUNDS))
            finally:
                driver.close()
        return runs

    for algorithm, *runs in zip(algorithms, *on_ranks(5, work, wire=wire), strict=True):
        simulated = simulate(algorithm, on, problem.answers(torch.float32), starts, ROUNDS)
        for rank, found in enumerate(runs):
            assert same(found.states[rank], simulated.states[rank])
            assert found.bytes_sent[rank] == simulated.bytes_sent[rank]


@for_each(
    case=[
        *((rule, "two_cliques", 10, r"is disconnected without the nodes \[4\]") for rule in RULES),
        *((rule, "star", 6, "node 1 of star receives from 1 of the others") for rule in RULES),
        ("trimmed-mean", "ring", 8, "needs 3 disjoint paths"),
        ("krum", "complete", 4, "krum with f: 1 needs 4, so that every score"),
        (BUCKETED[0], "complete", 4, "needs 4, .* in buckets of 2"),
        ({"name": "nearest-neighbors", "f": 2}, "complete", 6, "found 6 nodes; .* needs 7"),
        ("geometric-median", "one_peer_exponential", 8, "in turn 0"),
    ]
)
def test_a_graph_without_the_guarantee_is_refused(case: tuple[Any, str, int, str]) -> None:
    rule, name, nodes, why = case
    with pytest.raises(ConfigError, match=why):
        robust(rule).adapt_topology(shipped(name, nodes))


def test_graphs_that_just_suffice_are_accepted() -> None:
    for rule, name, nodes in [("clipping", "ring", 8), ("trimmed-mean", "hypercube", 8), ("krum", "complete", 5)]:
        assert robust(rule).adapt_topology(shipped(name, nodes))[1] == ""
    assert robust("krum", check_agreement=False).adapt_topology(shipped("two_cliques", 10))[1] == ""


def test_what_exceeds_the_rule_or_the_check_gets_a_warning() -> None:
    attacked = robust("krum", {"name": "foe", "nodes": [0, 1]})
    assert "node 2 has 2 Byzantine neighbors" in attacked.adapt_topology(graph("complete-8"))[1]
    assert "too large to check" in robust("krum").adapt_topology(shipped("torus", 400))[1]
