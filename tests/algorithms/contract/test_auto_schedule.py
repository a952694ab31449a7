"""`schedule: auto`: what it measures and chooses, and that a checkpoint or a fixed schedule repeats the run."""

import json
import logging
import re
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml

import decentral
from decentral.algorithms.gossip.streaming import Streaming
from decentral.algorithms.streaming.groups import build_streams
from decentral.algorithms.streaming.pace_choice import WARMUP_STEPS, MeasuredTimes, choose_pace, estimate_share
from decentral.algorithms.streaming.pass_schedule import PassPace, PassSchedule
from decentral.errors import ConfigError
from decentral.integrations.loop.session import Session
from decentral.interface.peer import Block, LossAndGradient
from decentral.runtime.events import LOGGER
from decentral.runtime.simulator import SimulatedLink, VirtualTime
from decentral.runtime.simulator.exchanges import ExchangeSimulator
from tests.algorithms.contract.clocks import slow_down_links
from tests.algorithms.contract.problems import flat
from tests.algorithms.contract.runs import play, sgd
from tests.integrations.loop.every_method import Loop, in_sessions
from tests.support.event_log import EventLog
from tests.topology.topologies import named

pytestmark = pytest.mark.filterwarnings("ignore::decentral.errors.Notice")
SIZE = 12288
PASS_BYTES = SIZE * 2.25 / 8
"""What a pair sends over its link in a pass of 2 bits, in each direction."""
AUTO = {"name": "streaming", "outer_momentum": "auto", "schedule": "auto"}


def run_in_virtual_time(time: VirtualTime, schedule: Any, rounds: int = WARMUP_STEPS) -> set[PassPace]:
    """Run nodes on a path, and return their paces at the end."""
    nodes = len(time.gradient_s)
    path = named("path", nodes)
    method = Streaming(local=sgd(0.1), keep_optimizer=True, schedule=schedule).for_topology(path)
    driver = ExchangeSimulator(flat(nodes), time)
    run: Any = play(method, driver, path, torch.zeros(nodes, SIZE), rounds, [Block("x", (SIZE,), 0)])
    return {state.mixer.pace for state in run.states.values()}


def read_written_schedule(log: EventLog) -> dict[str, int]:
    """Return the fixed schedule in the one line that tells the choice."""
    (line,) = (record.getMessage() for record in log.records if vars(record).get("event") == "schedule")
    (written,) = re.findall(r"`schedule: (\{.*\})` repeats", line)
    return dict(yaml.safe_load(written))


def test_slower_links_get_fewer_bits_and_then_longer_passes_in_the_background() -> None:
    streams = build_streams(named("complete", 8), "cliques", "auto")
    paces = [choose_pace(MeasuredTimes(1.0, wait_s, 0.0), streams, 0.9) for wait_s in (0.12, 0.2, 5, 50)]
    assert paces[:2] == [PassPace(bits=4), PassPace()]
    assert 1 < paces[2].pass_steps < paces[3].pass_steps
    assert paces[3].delay > 0


def test_links_that_lengthen_the_sync_interval_get_2_bits() -> None:
    """These are the times of `cluster_line`, where 4 bits cost 15 % of the speed to a loss."""
    streams = build_streams(named("complete", 4), "cliques", "auto")
    assert choose_pace(MeasuredTimes(0.0211, 0.0064, 0.0, 0.0033), streams, 0.88) == PassPace(3)


def test_non_iid_nodes_come_nearer_to_the_optimum_than_in_2_bits_if_the_model_crosses_a_link_in_a_step() -> None:
    """The code of 2 bits shrinks each message, so each model stays near the optimum of its node's own data."""
    generator = torch.Generator().manual_seed(0)
    curvatures = 0.1 + 2 * torch.rand(2, SIZE, generator=generator)
    targets = torch.randn(2, SIZE, generator=generator)
    optimum = (curvatures * targets).sum(0) / curvatures.sum(0)

    def compute_gradient(node: int, x: torch.Tensor, *_: object) -> LossAndGradient:
        return LossAndGradient(torch.zeros(()), curvatures[node] * (x - targets[node]))

    def measure_error(schedule: Any) -> float:
        pair = named("path", 2)
        method = Streaming(local=sgd(0.1), keep_optimizer=True, schedule=schedule).for_topology(pair)
        time = VirtualTime([1.0] * 2, lambda *_: SimulatedLink(bytes_s=4 * SIZE))
        driver = ExchangeSimulator([partial(compute_gradient, node) for node in range(2)], time)
        run = play(method, driver, pair, torch.zeros(2, SIZE), 80, [Block("x", (SIZE,), 0)])
        return float((torch.from_numpy(run.final) - optimum).square().mean())

    assert measure_error("auto") < measure_error({"pass_steps": 1}) / 2


def test_work_on_messages_lengthens_passes_a_little_and_more_nodes_shorten_them() -> None:
    def choose(nodes: int, wait_s: float, work_s: float) -> PassPace:
        streams = build_streams(named("complete", nodes), "cliques", "auto")
        return choose_pace(MeasuredTimes(1.0, wait_s, 0.0, work_s), streams, 0.9)

    assert [choose(4, 0.05, work_s).pass_steps for work_s in (0, 0.2, 20)] == [1, 2, 1]
    assert {choose(8, 0, work_s).bits for work_s in (0, 0.1, 0.25, 1, 20)} == {4}
    assert [choose(nodes, 0.5, 0) for nodes in (8, 32)] == [PassPace(2), PassPace(1)]


def test_an_optimizer_with_little_outer_momentum_keeps_shorter_passes() -> None:
    """With a pass after every second step, a sample taught Muon a tenth less than under DDP."""
    streams = build_streams(named("complete", 8), "cliques", "auto")
    paces = [choose_pace(MeasuredTimes(1.0, 0.4, 0.0), streams, momentum) for momentum in (0.9, 0.5, 0)]
    assert paces == [PassPace(2), PassPace(1), PassPace(1)]


def test_every_choice_is_a_valid_fixed_schedule() -> None:
    for graph, bits in (("star", "auto"), ("hypercube", 8), ("complete", 16)):
        streams = build_streams(named(graph, 8), "cliques", bits)  # type: ignore[arg-type]
        for wait_s, latency_s in ((0, 0), (0, 1), (3, 0), (40, 5), (1e5, 0)):
            pace = choose_pace(MeasuredTimes(1.0, wait_s, latency_s), streams, 0.9)
            PassSchedule(**pace._asdict()).check_streams(streams)


def test_all_nodes_follow_the_slowest_link_of_the_graph() -> None:
    time = VirtualTime([1.0] * 5, lambda *ends: SimulatedLink(bytes_s=PASS_BYTES / (10 if 4 in ends else 0.001)))
    (pace,) = run_in_virtual_time(time, "auto")
    assert pace.pass_steps > 3


def test_slow_nodes_are_not_taken_for_slow_links() -> None:
    factors = {0: cycle([1.0, 9.0]), 1: cycle([9.0, 1.0])}
    time = VirtualTime([1.0, 1.0], lambda *_: SimulatedLink(bytes_s=10 * PASS_BYTES), factors)
    assert {pace[:2] for pace in run_in_virtual_time(time, "auto")} == {(1, 0)}


@pytest.mark.parametrize("pace", [PassPace(2), PassPace(2, 1), PassPace(4, 2, 4), PassPace(12, 6)], ids=str)
def test_the_estimated_share_of_steps_is_that_of_virtual_time(pace: PassPace) -> None:
    ends_s = []
    for passes in (2, 3):
        time = VirtualTime([1.0] * 2, lambda *_: SimulatedLink(0.5, PASS_BYTES / 6))
        run_in_virtual_time(time, pace._asdict(), passes * pace.pass_steps)
        ends_s.append(time.elapsed_s)
    estimate = estimate_share(pace, MeasuredTimes(1.0, 7.0, 0.5), colors=1)
    assert pace.pass_steps / (ends_s[1] - ends_s[0]) == pytest.approx(estimate, rel=0.08)


def test_a_loop_repeats_from_a_checkpoint_and_by_the_written_schedule(event_log: EventLog) -> None:
    """The first checkpoint is from before the choice. The second keeps the choice, although the links are now fast."""
    LOGGER.setLevel(logging.INFO)
    stops = (WARMUP_STEPS - 2, WARMUP_STEPS + 9, WARMUP_STEPS + 16)

    def train_in_parts(session: Session) -> torch.Tensor:
        saved = None
        for first, stop, wait_s in zip((0, *stops), stops, (1.5, 1.5, 0.0), strict=False):
            loop = Loop.start(session, {"algorithm": AUTO})
            slow_down_links(loop.wrapped.replica.node, wait_s)
            if saved is not None:
                loop.model.load_state_dict(saved[0])
                loop.wrapped.load_state_dict(saved[1])
            loop.train(range(first, stop))
            saved = loop.model.state_dict(), loop.wrapped.state_dict()
        return loop.weights

    weights = in_sessions(train_in_parts, 2)
    fixed = AUTO | {"schedule": read_written_schedule(event_log)}
    assert read_written_schedule(event_log)["delay"] > 0
    repeated = in_sessions(lambda session: Loop.start(session, {"algorithm": fixed}).train(range(stops[-1])), 2)
    assert all(map(torch.equal, weights, repeated))


EXPERIMENT = {"nodes": 2, "rounds": 20, "data": "digits", "model": {"name": "mlp", "hidden": [8]}, "topology": "auto"}


def test_an_experiment_repeats_by_the_written_schedule_without_its_clock(event_log: EventLog, tmp_path: Path) -> None:
    LOGGER.setLevel(logging.INFO)
    chosen = decentral.simulate(EXPERIMENT, algorithm=AUTO, clock={"gradient_s": 0.01, "rate_bit_s": 1e5}, out=tmp_path)
    schedule = read_written_schedule(event_log)
    assert schedule["pass_steps"] > 1
    last_row = json.loads((tmp_path / "metrics.jsonl").read_text().splitlines()[-1])
    assert last_row["schedule"] == dict(PassSchedule.model_validate(schedule))
    repeated = decentral.simulate(EXPERIMENT, algorithm=AUTO | {"schedule": schedule})
    assert chosen.curves["test_loss"][-1] == repeated.curves["test_loss"][-1]


def test_a_simulation_without_a_clock_keeps_a_pass_after_each_step(event_log: EventLog) -> None:
    LOGGER.setLevel(logging.INFO)
    decentral.simulate(EXPERIMENT, algorithm=AUTO, rounds=WARMUP_STEPS)
    assert read_written_schedule(event_log) == {"pass_steps": 1}


def test_survival_needs_a_fixed_schedule() -> None:
    with pytest.raises(ConfigError, match="found `schedule: auto` with `survive`"):
        decentral.simulate(EXPERIMENT, algorithm=AUTO, transport={"survive": True})
