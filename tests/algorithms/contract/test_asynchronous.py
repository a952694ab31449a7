"""Asynchronous methods: what they come to without delays, what no order of events may change, and who waits."""

from collections.abc import Callable
from math import pi, sin
from typing import Any, Literal

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from decentral.algorithms import ALGORITHMS
from decentral.errors import ConfigError
from decentral.runtime.simulator import (
    AsynchronousSimulator,
    ExchangeSimulator,
    Intervals,
    Outages,
    RecordedRun,
    SimulatedLink,
    VirtualTime,
)
from decentral.topology.influence_weights import normalize_influence
from decentral.topology.topology import Topology
from tests.algorithms.contract.asynchronous_cases import (
    CONSERVING,
    MOMENTUM,
    SIBLINGS,
    check_each_is_taken_once,
    common_start,
    method,
    orders,
    uneven,
)
from tests.algorithms.contract.free_runs import Steps, even, logged, play_freely
from tests.algorithms.contract.oracle import Matrix
from tests.algorithms.contract.problems import DIMENSION, LOLLIPOP, Quadratics, alone, flat, graph, pushing
from tests.algorithms.contract.runs import play, sgd, simulate
from tests.topology.topologies import one_way_ring


@pytest.mark.parametrize("which", SIBLINGS)
def test_without_delays_it_is_its_synchronous_sibling_to_the_bit(which: str) -> None:
    name, options, sibling, of_sibling, made = SIBLINGS[which]
    topology, rounds = made(), 6
    problem = Quadratics.draw(topology.nodes, noisy_rounds=rounds)
    start = common_start(topology.nodes)
    algorithm = method(name, momentum=MOMENTUM, **options)
    run, driver = play_freely(algorithm, topology, problem.answers(), start, even(topology.nodes), rounds=rounds)
    local = sgd(0.05, **MOMENTUM)
    alike = simulate(ALGORITHMS[sibling](local=local, **of_sibling), topology, problem.answers(), start, rounds)  # type: ignore[call-arg]
    for steps in range(rounds + 1):
        assert np.array_equal(run.after(steps), alike.models[steps]), steps
    assert driver.read_clock() == rounds
    assert run.made == [rounds] * topology.nodes
    assert all(sum(algorithm.staleness(state)[1:]) == 0 for state in run.states)


AVERAGING: dict[str, dict[str, Any]] = {
    "swift": {},
    "swift max_delay": {"max_delay": 1},
    "swift every 2": {"every": 2, "max_delay": 3},
    "swift by influence": {"weights": "ccs", "influence": [*range(1, 10)]},
    "swift without memory": {"memory": False},
    "swift without memory, max_delay": {"memory": False, "max_delay": 2},
}
TIMES = {
    "seed": st.integers(0, 2**20),
    "loss": st.sampled_from([0.0, 0.2, 0.6]),
    "slow": st.sampled_from([None, 0, 3]),
    "spread": st.sampled_from([0.0, 0.3, 1.5]),
    "rounds": st.integers(1, 10),
}
SCHEDULES = st.fixed_dictionaries({"which": st.sampled_from([*CONSERVING]), **TIMES})
DOWN = {"down": st.sampled_from([None, "own", "neighbor"])}
AVERAGED = st.fixed_dictionaries({"which": st.sampled_from([*AVERAGING]), **DOWN, **TIMES})


def gossiped(which: str, topology: Topology, starts: Matrix, time: VirtualTime, rounds: int, *, is_up: bool) -> Steps:
    """Nothing but gossip: who is stuck, uses what is too old or the same twice is an error already."""
    (timed, events), nodes = logged(time), topology.nodes
    algorithm = method(which.split()[0], **{**CONSERVING, **AVERAGING}[which])
    run, _ = play_freely(algorithm, topology, flat(nodes), starts, timed, rounds=rounds)
    assert run.made == [rounds] * nodes
    if algorithm.max_delay is not None:
        assert max(len(algorithm.staleness(state)) for state in run.states) <= algorithm.max_delay + 1
    if is_up:  # else it begins the step that is lost once more
        check_each_is_taken_once(events.getvalue())
    return run


def check_schedule(which: str, rounds: int, **schedule: Any) -> None:
    """Whatever changes the sum of all models is an error: a message lost, or applied twice."""
    topology = pushing(graph("tree-7"))[0] if which.startswith("async-gradient-push") else graph("ring-9")
    nodes = topology.nodes
    starts = np.random.default_rng(schedule["seed"]).standard_normal((nodes, DIMENSION))
    run = gossiped(which, topology, starts, uneven(nodes=nodes, **schedule), rounds, is_up=True)
    weights = np.array([getattr(state, "weight", torch.ones(())).item() for state in run.states])[:, None]
    assert weights.sum() == pytest.approx(nodes, rel=1e-12)
    np.testing.assert_allclose((weights * run.final).sum(0), starts.sum(0), rtol=0, atol=1e-11 * nodes)


def check_averages(which: str, rounds: int, down: Literal["own", "neighbor"] | None, **schedule: Any) -> None:
    """All that a node ever has is a mean of what all began with; one may be down meanwhile."""
    starts = 5 + np.random.default_rng(schedule["seed"]).standard_normal((9, DIMENSION))  # weight that is lost shows
    time = uneven(nodes=9, **schedule)
    if down is not None:
        time.outages = {2: [Outages(Intervals([1.5, 4.0]), down)]}
        time.__post_init__()
    run = gossiped(which, graph("ring-9"), starts, time, rounds, is_up=down is None)
    models = np.stack([model.numpy() for models in run.models for model in models])
    assert (models >= starts.min(0) - 1e-12).all()
    assert (models <= starts.max(0) + 1e-12).all()


@settings(orders(7), derandomize=True)
@given(SCHEDULES)
def test_no_order_of_events_stops_it_or_loses_any_mass(schedule: dict[str, Any]) -> None:
    check_schedule(**schedule)


@settings(orders(7), derandomize=True)
@given(AVERAGED)
def test_no_order_of_events_stops_it_or_leads_out_of_what_all_began_with(schedule: dict[str, Any]) -> None:
    check_averages(**schedule)


@pytest.mark.long
@orders(250)
@given(SCHEDULES)
def test_none_of_many_orders_stops_it_or_loses_any_mass(schedule: dict[str, Any]) -> None:
    check_schedule(**schedule)


@pytest.mark.long
@orders(250)
@given(AVERAGED)
def test_none_of_many_orders_stops_it_or_leads_out_of_what_all_began_with(schedule: dict[str, Any]) -> None:
    check_averages(**schedule)


@pytest.mark.parametrize("name", ["swift", "async-gradient-push"])
def test_a_state_that_lacks_the_senders_steps_leaves_nobody_behind(name: str) -> None:
    """Checkpoints of release 4489214 lack them, and a neighbor's step 20 must not look like 20 steps at once."""

    def run_for(steps: Steps, rounds: int) -> Matrix:
        steps.rounds = rounds
        AsynchronousSimulator(problem.answers(), even(4)).run_asynchronous(steps)
        return steps.final

    problem = Quadratics.draw(4)
    new, old = (
        play_freely(method(name), graph("path-4"), problem.answers(), common_start(4), even(4), rounds=20)[0]
        for _ in range(2)
    )
    for state in (getattr(state, "mixer", state) for state in old.states):
        state.sent.clear()
        getattr(state, "expires", {}).clear()
    before = new.final
    assert np.array_equal(run_for(old, 23), run_for(new, 23))
    assert not np.array_equal(new.final, before)


def test_pairs_that_average_agree_and_keep_the_sum() -> None:
    starts = np.random.default_rng(3).standard_normal((8, DIMENSION))
    algorithm = method("ad-psgd", max_slowdown=None)
    run, _ = play_freely(algorithm, graph("complete-8"), flat(8), starts, uneven(5, 8, loss=0.3), rounds=40)
    assert np.linalg.norm(run.final - starts.mean(0)) < 0.05 * np.linalg.norm(starts - starts.mean(0))
    np.testing.assert_allclose(run.final.sum(0), starts.sum(0), rtol=0, atol=1e-12)


@pytest.mark.parametrize("name", ["swift", "ad-psgd", "async-gradient-push"])
def test_a_slow_node_does_not_hold_up_the_others(name: str) -> None:
    """One of four is ten times slower. D-SGD, on the same clock, falls to its pace."""
    topology, duration_s = graph("path-4"), 30.0
    problem, start = Quadratics.draw(4), common_start(4)

    def times() -> VirtualTime:
        return VirtualTime([10.0] + [1.0] * 3, lambda i, j: SimulatedLink(0.01, 1e5))

    run, _ = play_freely(method(name), topology, problem.answers(), start, times(), duration_s=duration_s)
    assert run.made[0] == 3
    assert min(run.made[1:]) >= 0.9 * duration_s
    rounds = 3
    driver = ExchangeSimulator(problem.answers(), times())
    play(ALGORITHMS["dsgd"](local=sgd(0.05)), driver, topology, torch.from_numpy(start), rounds)
    assert driver.read_clock() >= 10 * rounds, "its nodes make 3 rounds in the time in which those made 30 steps"


@pytest.mark.parametrize("name", ["swift", "async-gradient-push", "ad-psgd"])
def test_a_bound_on_delay_is_kept_and_held_up_for(name: str) -> None:
    topology, bound = graph("path-4"), 3
    algorithm, problem = method(name, max_delay=bound), Quadratics.draw(4)
    time = VirtualTime([10.0] + [1.0] * 3, lambda i, j: SimulatedLink(0.01))
    run, _ = play_freely(algorithm, topology, problem.answers(), common_start(4), time, duration_s=25.0)
    assert max(len(algorithm.staleness(state)) for state in run.states) == bound + 1
    free = method(name)
    run_free, _ = play_freely(
        free,
        topology,
        problem.answers(),
        common_start(4),
        VirtualTime(time.gradient_s, time.link),
        duration_s=25.0,
    )
    assert max(len(free.staleness(state)) for state in run_free.states) > bound + 1
    assert min(run_free.made) >= min(run.made)
    assert sum(run_free.made) > sum(run.made), "who must not be late waits"


@pytest.mark.parametrize("name", ["swift", "ad-psgd", "async-gradient-push"])
def test_the_same_seed_gives_the_same_events_and_a_log_gives_the_same_run(name: str) -> None:
    topology, problem, start = graph(LOLLIPOP), Quadratics.draw(5, noisy_rounds=7), common_start(5)

    def played(time: VirtualTime) -> tuple[Matrix, str]:
        timed, events = logged(time)
        run, _ = play_freely(method(name), topology, problem.answers(), start, timed, rounds=6)
        return run.final, events.getvalue()

    one, other, third = (played(uneven(seed, 5, loss=0.2)) for seed in (7, 7, 8))
    assert one[1] == other[1]
    assert one[1] != third[1]
    again = VirtualTime([0.0] * 5, lambda i, j: SimulatedLink(), recorded=RecordedRun.parse("log", one[1].splitlines()))
    replayed = played(again)
    assert np.array_equal(one[0], other[0])
    assert np.array_equal(one[0], replayed[0])
    assert replayed[1] == one[1]
    assert not np.array_equal(one[0], third[0])
    with pytest.raises(ConfigError, match=r"log belongs to another run: it has no (gradient|message) 6 "):
        play_freely(
            method(name),
            topology,
            problem.answers(),
            start,
            VirtualTime(
                [0.0] * 5, lambda i, j: SimulatedLink(), recorded=RecordedRun.parse("log", one[1].splitlines())
            ),
            rounds=7,
        )


@pytest.mark.parametrize("tau", [0, 1, 8])
@pytest.mark.parametrize("share", [0.97, 1.03])
@pytest.mark.long
def test_late_gradients_converge_just_below_the_limit_and_diverge_just_above(tau: int, share: float) -> None:
    """eta L < 2 sin(pi / (2 (2 tau + 1))): .1845 for tau = 8, and 2 without delay."""
    smoothness = 3.0
    limit = 2 * sin(pi / (2 * (2 * tau + 1)))
    problem, rounds = Quadratics.isotropic(1, smoothness), 300 * (tau + 2)
    algorithm = ALGORITHMS["delayed-dsgd"](local=sgd(share * limit / smoothness), delay=tau, of="gradients")  # type: ignore[call-arg]
    run = simulate(algorithm, alone(1), problem.answers(), problem.starts(), rounds)
    distance = np.linalg.norm(run.models - problem.optimum, axis=(1, 2))
    assert distance[-1] < 1e-3 * distance[0] if share < 1 else distance[-1] > 1e3 * distance[0]


def test_delays_are_drawn_as_often_as_a_histogram_says() -> None:
    algorithm = ALGORITHMS["delayed-dsgd"](local=sgd(0.1), histogram=[3, 0, 1])  # type: ignore[call-arg]
    drawn = [algorithm.draw_delay(0, round, "from 1 to 2") for round in range(400)]  # type: ignore[attr-defined]
    assert set(drawn) == {0, 2}
    assert 0.18 < np.mean([delay == 2 for delay in drawn]) < 0.32
    with pytest.raises(ConfigError, match="found a fixed delay and a histogram of delays"):
        ALGORITHMS["delayed-dsgd"](local=sgd(0.1), histogram=[3], delay=1)  # type: ignore[call-arg]


def test_weight_that_is_given_away_and_not_got_back_does_not_run_out() -> None:
    """Its neighbors stand still for 800 of its steps: 3^-800 is 0, and 0 / 0 is no model."""
    topology, problem = graph("path-4"), Quadratics.draw(4)
    time = VirtualTime([1e5, 1.0, 1e5, 1e5], lambda i, j: SimulatedLink())
    run, _ = play_freely(
        method("async-gradient-push", lr=0.01, max_slowdown=None),
        topology,
        problem.answers(),
        common_start(4),
        time,
        duration_s=800.0,
    )
    assert run.made == [1, 800, 1, 1]
    assert np.isfinite(run.final).all()
    assert sum(state.weight.item() for state in run.states) == pytest.approx(4)


PULLS: dict[str, dict[str, Any]] = {
    "swift": {},
    "async-gradient-push": {},
    "ad-psgd": {},
    "async-gradient-push by 1": {"weigh": False},
}


@pytest.mark.long
def test_who_pulls_harder_for_stepping_more_often() -> None:
    """Two of four nodes are five times faster than the others. As a share of the way from the optimum of all losses to
    that where each counts by its steps: SWIFT and push-sum weighed by mass stay near 0, where pairs average, or where
    each step counts in full, it is near 1."""
    topology, problem = graph("complete-4"), Quadratics.isotropic(4, 1.0)
    seconds = np.array([1.0, 1.0, 5.0, 5.0])
    biased = (problem.b / seconds[:, None]).sum(0) / (1 / seconds).sum() - problem.optimum

    def share(which: str) -> float:
        time = VirtualTime([*seconds], lambda i, j: SimulatedLink())
        algorithm = method(which.split()[0], lr=0.02, **PULLS[which])
        run, _ = play_freely(algorithm, topology, problem.answers(), common_start(4), time, duration_s=400.0)
        return float((run.final.mean(0) - problem.optimum) @ biased / (biased @ biased))

    shares = {which: share(which) for which in PULLS}
    assert abs(shares["swift"]) < 0.15, shares
    assert abs(shares["async-gradient-push"]) < 0.15, shares
    assert shares["ad-psgd"] > 0.6, shares
    assert shares["async-gradient-push by 1"] > 0.6, shares


@pytest.mark.long
@pytest.mark.parametrize("seconds", [[1.0, 1.0, 1.0, 1.0], [1.0, 5.0, 1.0, 3.0]])
def test_losses_count_by_influence_however_fast_their_nodes_are(seconds: list[float]) -> None:
    """On a path, whose degrees are not equal. Without influence the model would end where all count alike."""
    influence, problem = [4.0, 1.0, 1.0, 2.0], Quadratics.isotropic(4, 1.0)
    wanted = normalize_influence(influence, 4) @ problem.b
    algorithm = method("swift", lr=0.01, weights="ccs", influence=influence)
    time = VirtualTime([*seconds], lambda i, j: SimulatedLink())
    run, _ = play_freely(algorithm, graph("path-4"), problem.answers(), common_start(4), time, duration_s=1000.0)
    off = np.linalg.norm(run.final.mean(0) - wanted) / np.linalg.norm(problem.optimum - wanted)
    assert off < 0.1


REFUSED: dict[str, tuple[dict[str, Any], Callable[[], Topology], str]] = {
    "influence of no use": ({"influence": [1.0] * 8}, lambda: graph("ring-8"), "found influence, .* add weights: ccs"),
    "too few": ({"weights": "ccs", "influence": [1.0] * 7}, lambda: graph("ring-8"), "found 7 numbers of influence"),
    "one-way links": ({"weights": "ccs"}, lambda: one_way_ring(8), "found one-way links in .*; weights: ccs needs"),
}


@pytest.mark.parametrize("which", REFUSED)
def test_weights_that_cannot_be_made_are_refused(which: str) -> None:
    options, made, told = REFUSED[which]
    algorithm = method("swift", **options)
    with pytest.raises(ConfigError, match=told):
        algorithm.for_topology(algorithm.adapt_topology(made())[0])
