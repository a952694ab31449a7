"""Consensus control: a wrapper, so held to a contract of its own, against equations with the same choice of k."""

import math
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch

from decentral.algorithms import ALGORITHMS
from decentral.algorithms.ddp import DDP
from decentral.algorithms.gossip.consensus_control import ConsensusControl, count_steps
from decentral.algorithms.gossip.decentlam import DecentLaM
from decentral.algorithms.gossip.dsgd import DSGD
from decentral.algorithms.gossip.quasi_global_adam import QuasiGlobalAdam
from decentral.algorithms.gossip.quasi_global_momentum import QuasiGlobalMomentum
from decentral.algorithms.gossip.slowmo import SlowMo
from decentral.algorithms.gossip.sparta import Sparta
from decentral.algorithms.tracking.gradient_tracking import GradientTracking
from decentral.algorithms.tracking.momentum_tracking import MomentumTracking
from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm
from decentral.runtime.drivers.dry_run import DryRun
from decentral.runtime.launch.world import World
from decentral.topology.extra_gossip import ExtraGossip
from decentral.topology.topology import Topology
from tests.algorithms.contract.cases import common_start
from tests.algorithms.contract.oracle import Matrix
from tests.algorithms.contract.problems import DIMENSION, LAYOUTS, LOLLIPOP, Quadratics, dense, graph, shipped
from tests.algorithms.contract.ranks import WIRES, on_ranks
from tests.algorithms.contract.runs import Run, peer_at, play, same, sgd, simulate
from tests.algorithms.contract.stepped_rank import build_rank

ROUNDS = 30
LOCAL = sgd(0.05, weight_decay=0.1)
CONTROLLABLE: dict[str, Algorithm] = {
    "dsgd": DSGD(local=LOCAL),
    "dsgd cta every 3": DSGD(local=LOCAL, order="combine-then-adapt", every=3),
    "dsgd awc": DSGD(local=LOCAL, order="adapt-while-communicate"),
    "qg-dsgdm": QuasiGlobalMomentum(local=LOCAL),
    "qg-dadam": QuasiGlobalAdam(local=LOCAL, epsilon=1e-3),
    "decentlam": DecentLaM(local=LOCAL, momentum=0.5),
    "gradient-tracking": GradientTracking(local=LOCAL),
    "gt-hsgd": ALGORITHMS["gt-hsgd"](local=LOCAL),
    "momentum-tracking": MomentumTracking(local=LOCAL, momentum=0.5),
    "slowmo": SlowMo(local=LOCAL, every=4),
    "local-descent": ALGORITHMS["local-descent"](local=LOCAL, every=3),
    "sparta": Sparta(local=LOCAL, fraction=0.3),
}
every_method = pytest.mark.parametrize("of", CONTROLLABLE.values(), ids=CONTROLLABLE)


def controlled(of: Algorithm, topology: Topology, target: float | None, **options: Any) -> ConsensusControl:
    return ConsensusControl(local=of.local, of=of, target=target, **options).for_topology(topology)


def run(algorithm: Algorithm, topology: Topology, rounds: int = ROUNDS, starts: Matrix | None = None) -> Run:
    problem = Quadratics.draw(topology.nodes, noisy_rounds=rounds)
    start = common_start(problem) if starts is None else starts
    return simulate(algorithm, topology, problem.answers(), start, rounds)


def distances(models: Matrix) -> Matrix:
    """Xi before the first round and after each: (rounds + 1,)."""
    apart = models - models.mean(axis=1, keepdims=True)
    return np.asarray(np.sqrt((apart**2).sum(axis=2).mean(axis=1)))


def further_steps(X: Matrix, W: Matrix, target: float, most: int) -> tuple[Matrix, int]:
    """A third of the steps that rho brings the bound to the target in, over and over; X+ = W^k X."""
    eigenvalues, steps = np.linalg.eigvalsh(W), 0
    rho = max(eigenvalues[-2], -eigenvalues[0])
    while steps < most:
        differences = sum(W[i, j] * ((X[i] - X[j]) ** 2).sum() for i, j in zip(*W.nonzero(), strict=True))
        bound, k = np.sqrt(differences / (2 * len(W)) / (1 - eigenvalues[-2])), 0
        while bound * rho**k > target:
            k += 1
        third = min(math.ceil(k / 3), most - steps)
        X, steps = np.linalg.matrix_power(W, third) @ X, steps + third
        if k <= 1:
            break
    return X, steps


@pytest.mark.parametrize(("relative", "target"), [(False, 0.5), (True, 0.8)], ids=["absolute", "relative"])
@pytest.mark.parametrize(
    "on", ["ring-9", *(pytest.param(on, marks=pytest.mark.long) for on in ("star-32", "social-32"))]
)
def test_it_computes_its_equations(on: str, relative: bool, target: float) -> None:
    """D-SGD and control, in a phase without control too, and where max_steps cuts short."""
    topology, lr, most, rounds = graph(on), 0.05, 15, 12
    W, problem = dense(topology), Quadratics.draw(topology.nodes, noisy_rounds=rounds)
    phases = [(5, None), (7, 2 * target)]
    algorithm = controlled(DSGD(local=sgd(lr)), topology, target, relative=relative, phases=phases, max_steps=most)
    found = simulate(algorithm, topology, problem.answers(), common_start(problem), rounds)
    grad, X, scale, taken = problem.gradients(), common_start(problem), 0.0, []
    for k in range(rounds):
        G = grad(X)
        X = W @ (X - lr * G)
        if 5 <= k < 7:
            continue
        size = lr * np.sqrt((G**2).sum(axis=1).mean())
        scale = 0.9 * scale + 0.1 * size if scale else size
        X, steps = further_steps(X, W, (target if k < 5 else 2 * target) * (scale if relative else 1), most)
        taken.append(steps)
    np.testing.assert_allclose(found.final, X, rtol=0, atol=1e-10)
    assert {state.extra_steps for state in found.states.values()} == {sum(taken)}  # type: ignore[attr-defined]
    assert sum(taken) > 0
    assert on == "star-32" or sum(taken) < most * len(taken)


@every_method
@pytest.mark.long_except(every=3)
def test_nodes_stay_within_the_target_and_the_mean_is_the_methods_own(of: Algorithm) -> None:
    """After every round, by the exact distance; without control they do not."""
    topology = graph(LOLLIPOP)
    alone = distances(run(of, topology, 5).models)
    target = float(alone[1:].max()) / 4
    kept = run(controlled(of, topology, target), topology, 5)
    assert (distances(kept.models) <= target).all()
    state: Any = kept.states[0]
    assert distances(kept.models)[-1] <= state.bound <= target
    assert state.extra_steps > 0
    assert state.short == 0


@every_method
@pytest.mark.parametrize("target", [None, math.inf])
@pytest.mark.diagonal
def test_without_a_target_it_is_the_method_to_the_bit(of: Algorithm, target: float | None) -> None:
    topology = graph("path-4")
    plain, wrapped = (run(algorithm, topology, 5) for algorithm in (of, controlled(of, topology, target)))
    assert plain.models.tobytes() == wrapped.models.tobytes()
    assert plain.bytes_sent == wrapped.bytes_sent


@every_method
@pytest.mark.long_except(every=6)
def test_a_target_that_is_never_reached_costs_its_watch_alone(of: Algorithm) -> None:
    """A model to each neighbor, and two numbers of each node as often as there are hops; as a dry run foretells."""
    topology = graph("ring-8")
    plain, wrapped = (run(algorithm, topology, 4) for algorithm in (of, controlled(of, topology, 1e9)))
    assert plain.models.tobytes() == wrapped.models.tobytes()
    watch = 4 * 2 * (64 + 8 * DIMENSION + 4 * (64 + 8 * 16))
    assert {wrapped.bytes_sent[node] - plain.bytes_sent[node] for node in range(8)} == {watch}
    assert foretold(controlled(of, topology, 1e9), topology, 4) == wrapped.bytes_sent[0]
    assert foretold(controlled(of, topology, 1e-9, relative=True), topology, 4) == wrapped.bytes_sent[0]


def foretold(algorithm: Algorithm, topology: Topology, rounds: int) -> int:
    """By a dry run of node 0."""
    dry, peer = DryRun(topology.nodes), peer_at(topology, 0, LAYOUTS["one block"])
    state = algorithm.init(torch.empty(DIMENSION, dtype=torch.float64, device="meta"), peer)
    for peer.round in range(rounds):
        dry.advance(algorithm.step(state, peer))
    return dry.bytes_sent


def test_a_step_costs_no_more_models_than_the_look_before_it() -> None:
    """So further exchanges are as many as steps, and one more in rounds that ended with a look."""
    topology, rounds = graph("ring-8"), 6
    kept = run(controlled(DSGD(local=LOCAL), topology, 0.3), topology, rounds)
    posted = [shapes for round in kept.posted for shapes in round[0]]
    state: Any = kept.states[0]
    assert sum(shapes == (((DIMENSION,), torch.float64),) for shapes in posted) == rounds + state.exchanges
    assert rounds < state.extra_steps <= state.exchanges <= state.extra_steps + rounds
    assert kept.bytes_sent[0] == sum(2 * (64 + 8 * math.prod(shape)) for ((shape, _),) in posted)


@pytest.mark.long
def test_it_takes_few_more_steps_than_the_exact_distance_asks_for() -> None:
    """Nodes end near the target, not far below: one look a round would take 2.5 times the steps."""
    topology, target = graph("ring-16"), 0.3
    kept = run(controlled(DSGD(local=LOCAL), topology, target), topology)
    state: Any = kept.states[0]
    assert np.median(distances(kept.models)[1:]) > target / 2
    assert state.extra_steps < 1.1 * steps_by_the_exact_distance(topology, target)


def steps_by_the_exact_distance(topology: Topology, target: float) -> int:
    """How many an oracle takes that sees Xi, and stops at once."""
    W, problem, taken = dense(topology), Quadratics.draw(topology.nodes, noisy_rounds=ROUNDS), 0
    grad, X = problem.gradients(), common_start(problem)
    for _ in range(ROUNDS):
        X = W @ (X - 0.05 * (grad(X) + 0.1 * X))
        while distances(X[None])[0] > target:
            X, taken = W @ X, taken + 1
    return taken


CHANGING: dict[str, Topology] = {
    "random matchings": shipped("ring", 8, schedule="random-matchings"),
    "matcha": shipped("torus", 9, schedule={"name": "matcha", "budget": 0.5}),
    "one-peer exponential, one way": shipped("one_peer_exponential", 8),
    "Base-2": shipped("base_k", 7),
}


@pytest.mark.parametrize(
    "name", ["matcha", "Base-2", *(pytest.param(name, marks=pytest.mark.long) for name in list(CHANGING)[::2])]
)
@pytest.mark.long_except("Base-2")
def test_on_graphs_that_change_it_gossips_by_their_mean_matrix(name: str) -> None:
    """The method's own turns are as they were, so a target that is never reached changes nothing."""
    of, topology = DSGD(local=LOCAL), CHANGING[name]
    plain, idle = (run(algorithm, topology, 6) for algorithm in (of, controlled(of, topology, 1e9)))
    assert plain.models.tobytes() == idle.models.tobytes()
    target = float(distances(plain.models).max()) / 8
    kept = run(controlled(of, topology, target), topology, 6)
    assert (distances(kept.models) <= target).all()
    np.testing.assert_allclose(kept.models.mean(axis=1)[1], plain.models.mean(axis=1)[1], rtol=0, atol=1e-12)


@pytest.mark.parametrize("on", ["ring-9", "star-32", "torus-4x8", "social-32", "path-2"])
def test_the_bound_holds_and_is_reached(on: str) -> None:
    """By random models it is above the distance; along the second eigenvector it is the distance."""
    gossip, W = ExtraGossip.from_topology(graph(on)), dense(graph(on))
    values, vectors = np.linalg.eigh(W)
    slow = np.outer(vectors[:, -2], np.arange(3))
    for X, tight in ((np.random.default_rng(0).standard_normal((len(W), 3)), False), (slow, True)):
        found = np.sqrt(np.trace(X.T @ (np.eye(len(W)) - W) @ X) / len(W) / (1 - gossip.second))
        exact = distances(X[None])[0]
        assert found >= exact * (1 - 1e-12)
        assert np.isclose(found, exact) or not tight
    assert gossip.hops == nx.diameter(graph(on).graph)
    assert gossip.rho == pytest.approx(max(values[-2], -values[0]))


def test_a_graph_that_no_gossip_brings_together_is_refused() -> None:
    apart = Topology.static("two pairs", nx.Graph([(0, 1), (2, 3)]), "metropolis")
    with pytest.raises(ConfigError, match="does not reach consensus"):
        controlled(DSGD(local=LOCAL), apart, 1.0)


def test_steps_to() -> None:
    assert [count_steps(1.0, bound, 0.5) for bound in (0.0, 1.0, 1.1, 2.0, 2.1, 1024.0)] == [0, 0, 1, 1, 2, 10]
    assert count_steps(1.0, math.nan, 0.5) == count_steps(1.0, math.inf, 0.5) == 0
    assert count_steps(0.0, 1.0, 0.5) > 90
    assert count_steps(1e-9, 1.0, 0.0) == 1
    for bound in np.geomspace(1.001, 1e5, 50):
        k = count_steps(1.0, bound, 0.97)
        assert bound * 0.97**k <= 1 < bound * 0.97 ** (k - 1) * (1 + 1e-12)


def test_where_the_most_steps_do_not_suffice_it_says_so() -> None:
    topology = graph("ring-8")
    state: Any = run(controlled(DSGD(local=LOCAL), topology, 1e-6, max_steps=2), topology, 5).states[3]
    assert (state.extra_steps, state.short) == (2 * 5, 5)
    assert state.bound > 1e-6


def controlled_run(world: World, algorithm: Algorithm, topology: Topology, dtype: torch.dtype) -> Run:
    problem = Quadratics.draw(topology.nodes, noisy_rounds=4)
    driver = build_rank(world, topology, problem.gradient(world.rank, dtype), run=7, epoch=1, largest=0)
    try:
        return play(algorithm, driver, topology, torch.from_numpy(common_start(problem)).to(dtype), 4)
    finally:
        driver.close()


@pytest.mark.parametrize("wire", WIRES)
@pytest.mark.parametrize("of", ["dsgd awc", "qg-dsgdm", "gradient-tracking"])
@pytest.mark.long_except("qg-dsgdm-shared-memory")
def test_real_ranks_give_the_same_bits(of: str, wire: str) -> None:
    topology, dtype = graph("path-4"), torch.float32
    algorithm = controlled(CONTROLLABLE[of], topology, 0.1, relative=True)
    problem = Quadratics.draw(4, noisy_rounds=4)
    starts = torch.from_numpy(common_start(problem)).to(dtype)
    simulated = simulate(algorithm, topology, problem.answers(dtype), starts, 4)
    runs = on_ranks(4, lambda world: controlled_run(world, algorithm, topology, dtype), wire=wire)
    for rank, ran in enumerate(runs):
        assert same(ran.states[rank], simulated.states[rank])
        assert ran.bytes_sent == {rank: simulated.bytes_sent[rank]}
    state: Any = simulated.states[0]
    assert state.extra_steps > 4


@every_method
@pytest.mark.long_except(every=3)
def test_no_answer_is_kept_beyond_its_step(of: Algorithm) -> None:
    topology = graph("path-4")
    problem, algorithm = Quadratics.draw(4, noisy_rounds=5), controlled(of, topology, 0.2, relative=True)
    clean, poisoned = (
        simulate(algorithm, topology, problem.answers(), common_start(problem), 5, poison=poison)
        for poison in (False, True)
    )
    assert all(same(clean.states[node], poisoned.states[node]) for node in clean.states)
    assert np.isfinite(clean.models).all()


def test_one_node_alone_is_the_method() -> None:
    """There is nobody to keep together with, and no graph to be told."""
    alone = Topology.static("alone", nx.empty_graph(1), "metropolis")
    of = QuasiGlobalMomentum(local=LOCAL)
    plain, wrapped = (run(algorithm, alone) for algorithm in (of, controlled(of, alone, 0.1)))
    assert plain.models.tobytes() == wrapped.models.tobytes()


def test_every_method_of_the_registry_is_controlled_or_refused() -> None:
    made = {type(of) for of in CONTROLLABLE.values()}
    for name, kind in ALGORITHMS.items():
        if kind not in made:
            allows = kind.allows_extra_gossip
            allows = allows.fget(None) if isinstance(allows, property) else allows
            assert not allows, f"{name} allows extra gossip: add it to CONTROLLABLE"
    for of in CONTROLLABLE.values():
        assert check_controllable(of, "it") is of


def check_controllable(method: Algorithm, name: str) -> Algorithm:
    return ConsensusControl.build_inner(SimpleNamespace(name=name, path=()), lambda _: method)


class OwnMethod(Algorithm):
    async def step(self, state: Any, peer: Any) -> Any: ...


REFUSED: Sequence[tuple[Algorithm, str, str]] = (
    (DSGD(local=LOCAL, compression="bf16"), "dsgd", "sends compressed models"),
    (SlowMo(local=LOCAL, average="none"), "slowmo", "average: none"),
    (DDP(local=LOCAL), "ddp", "centralized"),
    (ALGORITHMS["d2"](local=LOCAL), "d2", "would miss those due to extra gossip"),
    (OwnMethod(local=LOCAL), "own:Code", "allows_extra_gossip"),
)


@pytest.mark.parametrize(("method", "name", "told"), REFUSED)
def test_others_are_refused(method: Algorithm, name: str, told: str) -> None:
    with pytest.raises(ConfigError, match=f"consensus-control needs .*, but {name} .*{told}"):
        check_controllable(method, name)


def test_what_the_method_needs_of_the_graph_is_still_needed() -> None:
    decentlam = ConsensusControl(local=LOCAL, of=DecentLaM(local=LOCAL), target=1.0)
    with pytest.raises(ConfigError, match="DecentLaM needs one that is symmetric"):
        decentlam.adapt_topology(shipped("one_peer_exponential", 8))
    with pytest.raises(ConfigError, match=r"phases that start at \[5, 5\]"):
        ConsensusControl(local=LOCAL, of=DSGD(local=LOCAL), target=1.0, phases=[(5, None), (5, 1.0)])


def test_the_method_keeps_its_warm_up() -> None:
    """Pilot runs need it to count the rounds that fit into a budget."""

    class WarmingUp(DSGD):
        warmup_rounds = 7

    assert ConsensusControl(local=LOCAL, of=WarmingUp(local=LOCAL), target=1.0).warmup_rounds == 7
