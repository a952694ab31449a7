"""Streams on a fixed schedule: their equations, the same bits on all drivers, and exchanges that outlive a round."""

from collections import Counter
from itertools import product
from typing import Any

import numpy as np
import pytest
import torch

from decentral.algorithms.streaming.fixed_schedule import FixedSchedule
from decentral.algorithms.streaming.groups import build_streams
from decentral.config.registry import class_of
from decentral.errors import ConfigError
from decentral.interface.peer import Block
from decentral.runtime.drivers.dry_run import DryRun
from decentral.runtime.drivers.lockstep import LockstepDriver
from decentral.runtime.simulator import SimulatedLink, VirtualTime
from decentral.runtime.simulator.exchanges import ExchangeSimulator
from tests.algorithms.contract import oracle
from tests.algorithms.contract.directed import in_lockstep, on_a_rank
from tests.algorithms.contract.faulty_runs import LAST_FAULT, Faults, draw_graph, parts_of, run_with_faults
from tests.algorithms.contract.fixed_schedules import LAYOUT, LR, SCHEDULES, Schedule, build_method, pace
from tests.algorithms.contract.oracle_streams import scheduled_streams
from tests.algorithms.contract.outages import Outages
from tests.algorithms.contract.problems import DIMENSION, Quadratics, flat
from tests.algorithms.contract.ranks import on_ranks, spread_over_wires
from tests.algorithms.contract.runs import peer_at, play, same, sgd, simulate
from tests.topology.topologies import named


@pytest.mark.parametrize("case", SCHEDULES.values(), ids=SCHEDULES)
def test_it_computes_its_equations(case: Schedule) -> None:
    problem, rounds = Quadratics.draw(4, noisy_rounds=20), 20
    start = np.repeat(problem.starts()[:1], 4, axis=0)
    run = simulate(*case.build(), problem.answers(), start, rounds, poison=True)
    expected = scheduled_streams(start, problem.gradients(), oracle.Sgd(lr=LR), rounds, case.streams, **case.options)
    np.testing.assert_allclose(run.final, expected, rtol=0, atol=1e-10)


@pytest.mark.parametrize(("name", "wire"), spread_over_wires([*SCHEDULES]))
@pytest.mark.long_except("all-shared-memory")
def test_real_ranks_give_the_same_bits(name: str, wire: str) -> None:
    algorithm, topology = SCHEDULES[name].build()
    simulated = in_lockstep(algorithm, topology)
    for rank, run in enumerate(on_ranks(4, lambda world: on_a_rank(world, algorithm, topology), wire=wire)):
        assert same(run.states[rank], simulated.states[rank])
        assert run.bytes_sent == {rank: simulated.bytes_sent[rank]}


def test_a_dry_run_counts_the_bytes_of_an_all_reduce() -> None:
    topology, size = named("complete", 4), 8 * 512
    algorithm, dry = build_method(topology, **pace(512, 2, 2)), DryRun(4)
    state = algorithm.init(torch.empty(size, device="meta"), peer := peer_at(topology, 1, [Block("x", (size,), 0)]))
    for peer.round in range(8):
        dry.advance(algorithm.step(state, peer))
    a_pass = sum(record.bytes_sent for record in dry.rounds[4:])
    assert a_pass == 2 * 3 / 4 * 8 * (64 + 2 * 512 + 8)  # with a header, and two scales in whole 8 bytes


@pytest.mark.long_except("4")
@pytest.mark.parametrize("bits", [16, 4, 2, 1])
def test_models_meet_at_their_mean(bits: int) -> None:
    """They begin equal, as references do, and the first step takes them apart."""
    topology, random = named("complete", 5), np.random.default_rng(bits)
    steps = torch.from_numpy(random.standard_t(3, (5, 130)))
    algorithm = build_method(topology, bits=bits, groups=[[0, 1, 2, 3], [3, 4]], **pace(65, 1, 0))
    peers, driver = [peer_at(topology, node, [Block("x", (130,), 0)]) for node in range(5)], LockstepDriver(flat(5))
    states = [algorithm.init(torch.ones(130, dtype=torch.float64), peer) for peer in peers]
    for state, step in zip(states, steps, strict=True):
        state.x += step
    for round in range(120 if bits < 4 else 50):
        for peer in peers:
            peer.round = round
        driver.advance({i: algorithm.step(states[i], peers[i]) for i in range(5)}, round)
    models = torch.stack([state.x for state in states])
    torch.testing.assert_close(models.mean(0), 1 + steps.mean(0), rtol=0, atol=1e-12)
    assert models.std(0).norm() < (0.1 if bits == 1 else 0.01) * steps.std(0).norm()  # signs wear a spike down slowly


def test_no_fragment_is_in_flight_twice_and_no_stream_starves() -> None:
    for seed, (rate, delay) in enumerate(product((0.3, 1, 2.5), (0, 3))):
        topology = draw_graph(seed)
        streams = build_streams(topology, "edges" if seed % 2 else "cliques", 16)
        schedule, begun = FixedSchedule(streams, 300, None, rate, delay), Counter[tuple[int, int]]()
        for node in range(topology.nodes):
            free_from: dict[int, int] = {}
            for turn in range(int(len(schedule.parts) / rate) + 20):
                for exchange in filter(None, schedule.list_exchanges(turn, node)):
                    assert turn >= free_from.get(exchange.fragment, 0)
                    free_from[exchange.fragment] = turn + delay + 1
                    begun[exchange.stream, exchange.fragment] += 1
        assert len(begun) == len(streams) * len(schedule.parts)


@pytest.mark.parametrize(
    ("options", "line"),
    [
        ({"schedule": {}, "fragment": 5}, "found 3 fragments of 5 elements; required: 20, .* or `fragment`$"),
        ({"schedule": {"delay": 99}}, "200 fragments in flight; required: at most 128"),
        ({"schedule": {}, "window": 3}, "found `window` with `schedule`"),
    ],
)
def test_what_cannot_be_arranged_is_refused(options: dict[str, Any], line: str) -> None:
    path = named("path", 3)
    with pytest.raises(ConfigError, match=line):
        class_of("streaming")(local=sgd(LR), **options).for_topology(path).init(
            torch.zeros(13), peer_at(path, 0, LAYOUT)
        )


@pytest.mark.parametrize(("delay", "seconds"), [(4, 20), (0, 20 * (1 + 2 * 1.9))])
def test_messages_travel_behind_the_steps_in_virtual_time(delay: int, seconds: float) -> None:
    topology, time = named("complete", 4), VirtualTime([1.0] * 4, lambda *_: SimulatedLink(1.9))
    driver = ExchangeSimulator(flat(4), time)
    play(build_method(topology, **pace(1, 2, delay)), driver, topology, torch.zeros(4, DIMENSION), 20)
    assert driver.read_clock() == pytest.approx(seconds)


@pytest.mark.long_except("4-3")
@pytest.mark.parametrize(("bits", "seed"), [(16, 1), (16, 2), (4, 3), (16, 4), (4, 5), (4, 6)])
def test_the_living_average_all_fragments(seed: int, bits: int) -> None:
    """After the last fault, each part of the graph keeps its mean, and its models meet there."""
    topology = named("complete", 5) if seed % 2 else draw_graph(seed)
    problem, rounds = Quadratics.draw(topology.nodes), 150

    def step_at_first(node: int) -> Any:
        answers = iter([problem.gradient(node)] * LAST_FAULT)
        return lambda x: next(answers, flat(1)[0])(x)

    faults = Faults.draw(topology, seed, before=150, returns=range(6, LAST_FAULT))
    outages = Outages.draw(topology, seed, range(LAST_FAULT))
    outages = Outages([edge._replace(exchange=0) for edge in outages.edges], outages.skipped)
    algorithm = build_method(topology, bits=bits, fragments_per_step=1, delay=2)
    answers, start = [*map(step_at_first, range(topology.nodes))], np.ones((topology.nodes, DIMENSION))
    run = run_with_faults(
        algorithm, topology, answers, start, rounds, faults.deaths, LAYOUT, faults.returns, faults.cuts, outages
    )
    for part in parts_of(topology, run):
        np.testing.assert_allclose(run.models[-1, part].mean(0), run.models[60, part].mean(0), rtol=0, atol=1e-10)
        assert run.models[-1, part].std(0).max() <= 0.2 * run.models[0, part].std(0).max() + 1e-3
