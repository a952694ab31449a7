"""Streams that make whole passes on a schedule: their equations, their messages, and their time."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch

from decentral.algorithms.gossip.streaming import Streaming
from decentral.algorithms.streaming.groups import build_streams, color_streams
from decentral.algorithms.streaming.pass_schedule import PassPace, PassTimetable
from decentral.algorithms.streaming.timetable import Stage
from decentral.errors import ConfigError
from decentral.interface.peer import Block
from decentral.runtime.drivers.dry_run import DryRun
from decentral.topology.auto.plan import Plan, PlannedGroup
from decentral.topology.topology import Topology
from tests.algorithms.contract import oracle
from tests.algorithms.contract.directed import in_lockstep, on_a_rank
from tests.algorithms.contract.faulty_runs import LAST_FAULT, Faults, draw_graph, parts_of, run_with_faults
from tests.algorithms.contract.oracle_streams import Stream, whole_passes
from tests.algorithms.contract.problems import DIMENSION, LAYOUTS, Quadratics, flat
from tests.algorithms.contract.ranks import on_ranks, spread_over_wires
from tests.algorithms.contract.runs import peer_at, same, sgd, simulate
from tests.topology.topologies import named

LR = 0.05
COMPLETE = named("complete", 4)
UNEQUAL: list[Stream] = [([0, 1, 2], 2, 0), ([2, 3], 4, 1)]
CASES: dict[str, tuple[list[Stream], int, dict[str, int]]] = {
    "each step": ([([0, 1, 2, 3], 2, 0)], 2, {"pass_steps": 1}),
    "two colors": (UNEQUAL, 3, {"pass_steps": 2}),
    "background": (UNEQUAL, 1, {"pass_steps": 7, "delay": 2, "warmup": 2}),
    "always in flight": ([([0, 1, 2, 3], 8, 0)], 4, {"pass_steps": 1, "delay": 1}),
}
"""The streams of four nodes, the length of a fragment, and the schedule."""


def build_method(topology: Topology, **options: Any) -> Streaming:
    return Streaming(local=sgd(LR), **options).for_topology(topology)


def build_case(name: str, **options: Any) -> Streaming:
    streams, fragment, schedule = CASES[name]
    groups = [{"nodes": nodes, "bits": bits} for nodes, bits, _ in streams]
    return build_method(COMPLETE, groups=groups, fragment=fragment, schedule=schedule, **options)


@pytest.mark.parametrize("name", CASES)
def test_it_computes_its_equations(name: str) -> None:
    streams, fragment, schedule = CASES[name]
    problem = Quadratics.draw(4, noisy_rounds=14)
    start = np.repeat(problem.starts()[:1], 4, axis=0)
    run = simulate(build_case(name, keep_optimizer=True), COMPLETE, problem.answers(), start, 14, poison=True)
    expected = whole_passes(start, problem.gradients(), oracle.Sgd(lr=LR), 14, streams, fragment=fragment, **schedule)
    np.testing.assert_allclose(run.final, expected, rtol=0, atol=1e-10)


def test_a_pass_over_a_hypercube_is_an_all_reduce() -> None:
    cube = named("hypercube", 8)
    problem = Quadratics.draw(8, noisy_rounds=3)
    start = np.repeat(problem.starts()[:1], 8, axis=0)
    method = build_method(cube, keep_optimizer=True, schedule={"pass_steps": 1, "bits": 8})
    run = simulate(method, cube, problem.answers(), start, 1)
    steps = LR * problem.gradients()(start)
    np.testing.assert_allclose(run.final, start - steps.mean(0), rtol=0, atol=0.02 * np.abs(steps).max())


@pytest.mark.parametrize(("name", "wire"), spread_over_wires([*CASES]))
@pytest.mark.long_except("two colors-shared-memory")
def test_real_ranks_give_the_same_bits(name: str, wire: str) -> None:
    method = build_case(name, outer_momentum=0.5)
    simulated = in_lockstep(method, COMPLETE)
    for rank, run in enumerate(on_ranks(4, lambda world: on_a_rank(world, method, COMPLETE), wire=wire)):
        assert same(run.states[rank], simulated.states[rank])
        assert run.bytes_sent == {rank: simulated.bytes_sent[rank]}


def test_each_exchange_of_a_large_model_uses_all_links_in_both_directions() -> None:
    size = 10**9
    topology = named("complete", 8)
    method = build_method(topology, schedule={"pass_steps": 1})
    peer = peer_at(topology, 1, [Block("x", (size,), 0)])
    dry = DryRun(8)
    dry.advance(method.step(method.init(torch.empty(size, device="meta"), peer), peer))
    assert [(each.receivers, each.sources) for each in dry.rounds[0].exchanges] == [(7, 7)] * 8
    assert dry.bytes_sent == pytest.approx(2 * 7 / 8 * size * 2.25 / 8, rel=1e-4)


@pytest.mark.parametrize(("seed", "delay"), [*enumerate([0, 0, 1, 2, 3])])
def test_a_pass_averages_each_fragment_once_in_each_stream_and_takes_one_outer_step(seed: int, delay: int) -> None:
    topology = draw_graph(seed)
    streams = build_streams(topology, "edges" if seed % 2 else "cliques", 2)
    steps = len(color_streams(streams)) * delay + seed + 1
    timetable = PassTimetable(streams, 3000, None, PassPace(steps, delay))
    fragments = [*range(len(timetable.parts))]
    for node in range(topology.nodes):
        in_flight: set[int] = set()
        begun = []
        for turn in range(2 * steps):
            stages = timetable.list_stages(turn, node)
            assert [stage for stage, _ in stages] == [stage for stage, _ in timetable.list_stages(turn, 0)]
            for stage, exchange in ((stage, exchange) for stage, batch in stages for exchange in batch):
                assert (exchange.fragment in in_flight) == (stage is not Stage.OFFER)
                if stage is not Stage.REPLY:
                    in_flight ^= {exchange.fragment}
                if stage is Stage.OFFER and turn >= steps:
                    begun.append(exchange)
        own_streams = [index for index, stream in enumerate(streams) if node in stream.members]
        assert sorted((each.stream, each.fragment) for each in begun) == [
            (s, f) for s in own_streams for f in fragments
        ]
        assert sorted(each.fragment for each in begun if each.takes_outer_step) == fragments


def test_groups_within_a_group_of_a_plan_are_left_out() -> None:
    plan = Plan(nodes=4, groups=[PlannedGroup(nodes=nodes) for nodes in ([0, 1], [2, 3], [0, 1, 2, 3])])
    mixer: Any = build_method(replace(COMPLETE, plan=plan), schedule="auto").parts[1]
    assert [stream.members for stream in mixer.streams] == [(0, 1, 2, 3)]


@pytest.mark.parametrize(
    ("options", "line"),
    [
        ({"schedule": {"pass_steps": 3, "delay": 2}}, "required: at least 4, since a fragment goes through 2 streams"),
        ({"schedule": {"pass_steps": 1, "bits": 4}, "bits": 8}, "all streams have their own"),
        ({"schedule": {"pass_steps": 1}, "bits": "auto"}, "or use `schedule: auto`"),
        ({"schedule": "auto", "fragment": 1}, "found `fragment: 1`; required: at least 4"),
    ],
)
def test_what_cannot_be_arranged_is_refused(options: dict[str, Any], line: str) -> None:
    path = named("path", 3)
    with pytest.raises(ConfigError, match=line):
        build_method(path, **options).init(torch.zeros(1000), peer_at(path, 0, [Block("x", (1000,), 0)]))


@pytest.mark.long_except("1-0")
@pytest.mark.parametrize(("seed", "delay"), [(1, 0), (2, 0), (3, 2), (5, 1), (7, 0)])
def test_the_living_average_all_fragments(seed: int, delay: int) -> None:
    """After the last fault, each part of the graph keeps its mean, and its models meet there."""
    topology = named("complete", 5) if seed % 2 else draw_graph(seed)
    problem = Quadratics.draw(topology.nodes)
    rounds = LAST_FAULT + 40

    def step_at_first(node: int) -> Any:
        answers = iter([problem.gradient(node)] * LAST_FAULT)
        return lambda x: next(answers, flat(1)[0])(x)

    faults = Faults.draw(topology, seed, before=150, returns=range(6, LAST_FAULT))
    schedule = {"pass_steps": 2, "delay": delay, "bits": 4, "warmup": 10}
    method = build_method(topology, keep_optimizer=True, fragment=7, schedule=schedule)
    answers = [*map(step_at_first, range(topology.nodes))]
    start = np.ones((topology.nodes, DIMENSION))
    layout = LAYOUTS["one block"]
    run = run_with_faults(method, topology, answers, start, rounds, faults.deaths, layout, faults.returns, faults.cuts)
    for part in parts_of(topology, run):
        np.testing.assert_allclose(run.models[-1, part].mean(0), run.models[-10, part].mean(0), rtol=0, atol=1e-10)
        assert run.models[-1, part].std(0).max() <= 0.2 * run.models[LAST_FAULT - 1, part].std(0).max() + 1e-3
