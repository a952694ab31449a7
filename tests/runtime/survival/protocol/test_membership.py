"""Neighbors that fail, lag, send something wrong or come back, ranks as threads."""

from collections.abc import Callable
from dataclasses import replace
from threading import Barrier, Event, Lock
from time import sleep
from typing import Any, cast

import networkx as nx
import pytest
import torch

from decentral.errors import ExcludedNodeError, LostNeighborError
from decentral.experiment.chaos.invariants import find_one_sided_exchanges
from decentral.interface.peer import Exchange, ExchangeMessages, LossAndGradient, Poll, Push
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.world import World
from decentral.runtime.node_building import build_node
from decentral.runtime.survival.protocol import activity, link_policy, readmission
from tests.algorithms.contract.directed import in_lockstep
from tests.algorithms.contract.fixed_schedules import build_method
from tests.algorithms.contract.problems import DIMENSION, LAYOUTS
from tests.algorithms.contract.runs import peer_at
from tests.algorithms.contract.stepped_rank import run_step
from tests.runtime.survival.protocol.member_jobs import (
    FOR_EVER,
    PATIENCE_S,
    Job,
    KilledError,
    end,
    every_wire,
    fall_silent,
    hand_over,
)
from tests.topology.topologies import named

pytestmark = pytest.mark.timeout(60)

COMPLETE, RING, PATH = nx.complete_graph(4), nx.cycle_graph(4), nx.path_graph(3)


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readmission, "RETRY_INTERVAL_S", 0.02)
    monkeypatch.setattr(link_policy, "RETRY_INTERVAL_S", 0.02)


def wait_until(holds: Callable[[], object]) -> None:
    while not holds():
        sleep(0.01)


def freeze(driver: RankDriver) -> Lock:
    """Return what keeps all threads of a rank from acting, as SIGSTOP does; after its first heartbeats."""
    assert driver.membership is not None
    beats, edges = Event(), driver.membership._membership.open_edges
    send = edges[-1].send
    edges[-1].send = lambda notice: (send(notice), beats.set())[0]  # type: ignore[func-returns-value, method-assign]
    beats.wait(PATIENCE_S)
    return driver.membership._lock


def exchange(driver: RankDriver, round: int, x: torch.Tensor) -> set[int]:
    """The neighbors whose messages a node may use in a round."""
    others = tuple(driver._exchanges.links)
    driver.begin_round(round)
    received: Any = driver.answer(Exchange(ExchangeMessages.broadcast((x,), others, others)))
    driver.end_round()
    return {*received}


@every_wire
@pytest.mark.long_except("tcp")
def test_two_neighbors_fail_and_come_back_and_link_with_each_other_again(wire: str) -> None:
    job = Job(COMPLETE, wire)

    def die(round: int, _: str) -> None:
        if round == 3:
            raise KilledError

    def live(world: World) -> float:
        if world.rank in (1, 2):
            with pytest.raises(KilledError):
                job.average(job.link(world), 2, die)
            fall_silent(job.drivers[world.rank])
            job.wait_for_others(3)
        return job.average(job.link(world), 2)

    job.run(live)
    assert job.count("was evicted in round 3") == job.count("rejoined with the model of node") == 2
    assert any(each.incarnation and each.neighbor_incarnation and each.exchanges for each in job.records)
    assert not [*find_one_sided_exchanges(job.records)]


@every_wire
@pytest.mark.parametrize(
    ("late", "moment"), [("skip", "before it sends"), ("skip", "after it has sent"), ("drop", "before it sends")]
)
@pytest.mark.long_except(every=2)
def test_the_others_go_on_while_a_node_lags_and_skipping_keeps_the_mean(wire: str, late: str, moment: str) -> None:
    """Node 0 waits for nodes 1 and 3 as long as those wait for node 2, and must not give up on them."""
    job = Job(RING, wire, {"late": late, "patience_s": 0.4})

    def stall(round: int, now: str) -> None:
        if (round, now) == (3, moment):
            job.wait_for_others(round)

    models = job.run(lambda world: job.average(job.link(world), 1, *[stall] * (world.rank == 2)))
    assert job.count("was evicted") == job.count("node 2 was evicted in round 3: it lags") == 1
    assert job.count("node 2 rejoined with its own model") == (late == "skip")
    assert (sum(models) == pytest.approx(0 + 1 + 4 + 9, abs=1e-12)) == (late == "skip")
    assert not [*find_one_sided_exchanges(job.records)]


@pytest.mark.parametrize(("late", "wire"), [("skip", "tcp"), ("drop", "shared-memory")])
@pytest.mark.long
def test_exchanges_that_outlive_a_round_end_with_their_link(wire: str, late: str) -> None:
    """Node 2 lags with fragments in flight, and has missed means when it comes back over new links."""
    job, topology = Job(COMPLETE, wire, {"late": late, "patience_s": 1.0}, further_barriers=3), named("complete", 4)
    algorithm = build_method(topology, bits=4, fragments_per_step=3, delay=3)
    in_lockstep(algorithm, topology)  # so that no rank lags while it loads compiled code

    def work(world: World) -> torch.Tensor:
        driver = cast(Any, job.link(world)).driver
        peer = replace(peer_at(topology, world.rank, LAYOUTS["one block"]), survives=True)
        node = build_node(algorithm, torch.zeros(DIMENSION), peer, driver)

        def compute_gradient(x: torch.Tensor) -> LossAndGradient:
            if (world.rank, node.round) == (2, 7):
                job.wait_for_others(7)
            return LossAndGradient(torch.zeros(()), torch.full_like(x, world.rank**2 * (node.round < 9)))

        while node.round < job.last_round:
            node.prepare()
            job.rounds[world.rank] = node.round
            run_step(node, compute_gradient)
            assert node.round < 400, job.lines
            if node.round % 5 == 0:
                node.state_dict()
            if world.rank == 0:
                job.finish_if_whole(1)
        driver.close()
        return node.x

    models = torch.stack(job.run(work))
    assert job.count("was evicted") == job.count("node 2 rejoined") == 1
    assert models.mean() < -1
    assert models.std(0).max() < 0.02


def test_a_node_that_lags_is_waited_for_if_that_is_asked_for() -> None:
    job = Job(RING, "shared-memory", {"late": "wait", "patience_s": 0.05}, last_round=10)

    def stall(round: int, now: str) -> None:
        sleep(0.35 * ((round, now) == (3, "before it sends")))

    job.run(lambda world: job.average(job.link(world), 0, *[stall] * (world.rank == 2)))
    assert job.lines == []
    assert {each.exchanges for each in job.records} == {10}


@pytest.mark.parametrize("waits_in", ["an exchange", "an evaluation", "a poll"])
def test_a_process_that_does_not_respond_is_left_out(waits_in: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(activity, "RESPONSE_S", 0.2)
    job, together, x = Job(nx.path_graph(2), "tcp", {"patience_s": 0.1}), Barrier(2), torch.ones(3)
    is_frozen = Event()

    def live(world: World) -> None:
        driver = job.link(world)
        assert world.rank or is_frozen.wait(PATIENCE_S)
        if world.rank:
            with freeze(driver):
                is_frozen.set()
                together.wait(PATIENCE_S)
            wait_until(lambda: driver.is_evicted)
        elif waits_in == "an exchange":
            assert exchange(driver, 0, x) == set()
        elif waits_in == "an evaluation":
            assert driver.mean({0: x}).tolist() == x.tolist()
        else:
            assert driver.answer(Poll((x,), wait=True)) == {}
        if not world.rank:
            wait_until(lambda: driver.membership and not driver.membership._membership.open_edges)
            together.wait(PATIENCE_S)
        assert driver.is_evicted == (world.rank == 1)
        end(driver, together)

    job.run(live)
    (line,) = job.lines
    assert line.startswith("node 1 was evicted")
    assert line.endswith(": no answer")


WRONG: dict[str, tuple[torch.Tensor, str]] = {
    "nan": (torch.full((6,), torch.nan), "values that are not finite"),
    "infinite": (torch.full((6,), -torch.inf), "values that are not finite"),
    "absurd": (torch.full((6,), 1e20), "a value of magnitude 1e+20, while the node's own largest is 1"),
    "shape": (torch.ones(2, 3), "signature"),
    "dtype": (torch.ones(6, dtype=torch.int32), "signature"),
    "short": (torch.ones(2), ""),
    "long": (torch.ones(6000), "it sent 24064 bytes; required: 88 bytes"),
}


@every_wire
@pytest.mark.parametrize("wrong", [*WRONG, "round"])
@pytest.mark.long_except("nan-shared-memory", "long-shared-memory", "round-shared-memory", "short-tcp")
def test_a_wrong_message_is_refused_and_its_sender_named(wrong: str, wire: str) -> None:
    job, together, x = Job(COMPLETE, wire), Barrier(4), torch.ones(6)

    def live(world: World) -> Any:
        driver = job.link(world)
        if world.rank == 2:
            found = [exchange(driver, 5, x) if wrong == "round" else exchange(driver, 0, WRONG[wrong][0])]
        else:
            found = [exchange(driver, round, x) for round in range(2)]
        end(driver, together)
        return found

    found = job.run(live)
    assert [found[node] for node in (0, 1, 3)] == [[{0, 1, 3} - {node}] * 2 for node in (0, 1, 3)]
    (line,) = job.lines
    assert line.startswith("node 2 was evicted in round ")
    assert " rejected " in line


@every_wire
@pytest.mark.parametrize("wrong", WRONG)
@pytest.mark.long_except(*(f"{wrong}-shared-memory" for wrong in ("nan", "absurd", "shape", "short")), "long-tcp")
def test_a_wrong_push_is_refused_and_its_fault_named(wrong: str, wire: str) -> None:
    job, together, (sent, fault) = Job(nx.path_graph(2), wire), Barrier(2), WRONG[wrong]

    def live(world: World) -> None:
        driver = job.link(world)
        driver._channel.is_asynchronous = True
        if world.rank:
            driver.answer(Push({0: (sent,)}, (sent,), 0))
        else:
            assert driver.answer(Poll((torch.ones(6),), wait=True)) == {}
        end(driver, together)

    job.run(live)
    (line,) = job.lines
    assert line.startswith("node 1 was evicted in round 0: node 0 rejected its message (1 of at most 3): ")
    assert fault in line


def test_an_edge_is_quarantined_after_the_configured_number_of_refusals() -> None:
    job, gone = Job(nx.path_graph(2), "shared-memory", {"max_refusals": 2}), Event()

    def live(world: World) -> str:
        driver, round, told = job.link(world), 0, ""
        try:
            while not gone.wait(0.002):
                if (back := driver.rejoin(round, FOR_EVER, lambda: hand_over(torch.ones(1)))) is None:
                    exchange(driver, round, torch.full((3,), torch.nan if world.rank else 1.0))
                round = round + 1 if back is None else back.round
        except ExcludedNodeError as error:
            told = str(error)
        gone.set()
        fall_silent(driver)
        return told

    assert job.run(live)[1].startswith("node 1 cannot rejoin: all its neighbors have rejected too many messages")
    assert [job.count(text) for text in ("(1 of at most 2)", "node 1 rejoined", "(2 of at most 2)")] == [1, 1, 1]


@pytest.mark.parametrize("partition", ["continue", "stop"])
def test_a_graph_that_falls_apart_says_so(partition: str) -> None:
    job, told = Job(PATH, "shared-memory", {"partition": partition}), []

    def live(world: World) -> None:
        driver = job.link(world)
        try:
            if world.rank != 1:
                exchange(driver, 0, torch.ones(3))
        except LostNeighborError as error:
            told.append(str(error))
        together.wait(PATIENCE_S) if world.rank != 1 else None
        fall_silent(driver)

    together = Barrier(2)
    job.run(live)
    text = "the graph has split into 2 parts without node 1: node 0; node 2; "
    assert job.count(f"{text}each part continues training by itself") == (partition == "continue")
    assert [line.startswith(text) for line in told] == [True, True] * (partition == "stop")
