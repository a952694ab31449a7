"""One battery for every `Stop`, on ranks that do nothing but go from step to step, each at a pace of its own."""

from collections.abc import Callable, Collection
from contextlib import ExitStack, closing
from itertools import count
from threading import Barrier, Event
from time import sleep

import networkx as nx
import pytest

from decentral.runtime.coordination.asynchronous_stop import AsynchronousStop
from decentral.runtime.coordination.checkpoint_coordinator import CheckpointCoordinator
from decentral.runtime.coordination.stop import Stop
from decentral.runtime.coordination.synchronous_stop import SynchronousStop
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.world import World
from decentral.runtime.survival.protocol.round_agreement import RoundAgreement
from decentral.runtime.survival.protocol.surviving_neighbors import SurvivingNeighbors
from tests.algorithms.contract.ranks import on_ranks
from tests.runtime.coordination.ranks import PATIENCE_S, coordinate
from tests.runtime.drivers.rank_drivers import rank_driver

NODES = 3
REQUEST_STEP = 5


def open_coordinator(world: World, _: RankDriver, stack: ExitStack) -> Stop:
    tree = stack.enter_context(closing(world.connect_tree(0, "checkpoints", None)))
    coordinator = CheckpointCoordinator(tree, PATIENCE_S, lambda *_: "", lambda *_: None)
    coordinator.start(0)
    stack.callback(coordinator.close, graceful=False)
    return coordinator


def open_agreement(_: World, driver: RankDriver, __: ExitStack) -> RoundAgreement:
    assert isinstance(driver.neighbors, SurvivingNeighbors)
    return driver.neighbors.agreement


WITH_COMMON_STEP: dict[str, Callable[[World, RankDriver, ExitStack], Stop]] = {
    "CheckpointCoordinator": open_coordinator,
    "RoundAgreement": open_agreement,
    "SynchronousStop": lambda _, driver, __: SynchronousStop(driver.coordination, "loop", PATIENCE_S),
}
STOPS = WITH_COMMON_STEP | {
    "AsynchronousStop": lambda _, driver, __: AsynchronousStop(driver.coordination, "loop"),
    "AsynchronousStop, slowest first": lambda _, driver, __: AsynchronousStop(
        driver.coordination, "loop", slowest_first=True
    ),
}


@pytest.fixture(autouse=True)
def _look_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("decentral.runtime.coordination.barrier.LOOK_S", 0.01)


def run(name: str, work: Callable[[int, Stop], int]) -> list[int]:
    """Return what `work(node, stop)` does on each rank. No rank closes its stop before all are done."""
    together = Barrier(NODES)

    def run_rank(world: World) -> int:
        with closing(rank_driver(world, nx.path_graph(NODES))) as driver, ExitStack() as stack:
            driver.coordination.reporter.start()
            stop = STOPS[name](world, driver, stack)
            together.wait(PATIENCE_S)
            step = work(world.rank, stop)
            if isinstance(stop, AsynchronousStop):
                stop.report_stopped()
            together.wait(PATIENCE_S)
            return step

    return on_ranks(NODES, run_rank, survive=name == "RoundAgreement")


def step_until_due(node: int, stop: Stop, asking: Collection[int]) -> int:
    """Return the step before which a node stops. The `asking` nodes request that again and again."""
    for step in count():
        if node in asking and step >= REQUEST_STEP:
            stop.request(step)
        if stop.is_due(step):
            break
        sleep(0.0005 * 2**node)
    return step


def test_the_battery_has_every_implementation() -> None:
    assert {kind.__name__ for kind in Stop.__subclasses__()} == {name.split(",")[0] for name in STOPS}


@pytest.mark.parametrize("name", STOPS)
def test_no_node_stops_without_a_request(name: str) -> None:
    assert run(name, lambda _, stop: sum(map(stop.is_due, range(100)))) == [0] * NODES


@pytest.mark.parametrize("asking", [(0,), (2,), (0, 1, 2)], ids=["the fastest", "the slowest", "all"])
@pytest.mark.parametrize("name", STOPS)
def test_all_nodes_stop_at_the_request_of_any(name: str, asking: tuple[int, ...]) -> None:
    steps = run(name, lambda node, stop: step_until_due(node, stop, asking))
    assert max(steps[node] for node in asking) >= REQUEST_STEP
    assert len({*steps}) == 1 or name not in WITH_COMMON_STEP


@pytest.mark.parametrize("name", WITH_COMMON_STEP)
def test_no_node_stops_before_a_step_that_another_has_begun(name: str) -> None:
    """Node 2 is within step 30, which it cannot end without node 0, when that requests a stop at step 5."""
    is_ahead = Event()
    has_caught_up = Event()

    def work(node: int, stop: Stop) -> int:
        for step in count():
            if (node, step) == (0, REQUEST_STEP):
                assert is_ahead.wait(PATIENCE_S)
                stop.request(step)
            if stop.is_due(step):
                break
            if step == 30:
                (has_caught_up if node == 0 else is_ahead).set()
                assert has_caught_up.wait(PATIENCE_S)
        return step

    steps = run(name, work)  # nothing else holds the nodes together, so one may be far ahead when it hears of the stop
    assert len({*steps}) == 1
    assert steps[0] > 30


def test_a_node_that_comes_after_a_synchronous_stop_learns_its_step() -> None:
    living = {0: 0}
    with coordinate(2, living.copy) as coordinations:
        present = SynchronousStop(coordinations[0], "loop", PATIENCE_S)
        assert step_until_due(0, present, [0]) == REQUEST_STEP
        living[1] = 2
        assert step_until_due(1, SynchronousStop(coordinations[1], "loop", PATIENCE_S), []) == REQUEST_STEP
