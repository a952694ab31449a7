"""Asynchronous runs evaluate all nodes at common times, while they run, from a bounded number of copies."""

from collections.abc import Callable
from itertools import count
from pathlib import Path
from threading import Event, get_ident
from time import perf_counter, sleep
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock
from weakref import WeakSet

import pytest
from torch import Tensor

from decentral.algorithms.mixers.pairwise import Pairwise
from decentral.experiment.checkpoint.store import CheckpointStore
from decentral.experiment.loops import asynchronous_evaluation, asynchronous_rank
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.results.evaluation import Evaluation
from decentral.experiment.results.run_folder import read_metrics
from decentral.experiment.run import run_rank, simulate
from decentral.runtime.coordination.asynchronous_stop import AsynchronousStop
from decentral.runtime.transport.store.errors import StoreError
from tests.algorithms.contract.ranks import on_ranks
from tests.algorithms.laws.methods import IN_REAL_SECONDS, NODES, build_settings, prepare_run
from tests.algorithms.laws.paused_runs import ASYNCHRONOUS
from tests.experiment.checkpoint.runs import Place
from tests.experiment.notices import OF_SOME_METHODS, ignore
from tests.support.combinations import for_each
from tests.support.event_log import EventLog

pytestmark = ignore(*OF_SOME_METHODS)

CAPACITY = 4


@pytest.fixture(autouse=True)
def copies(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Leave room for few snapshots; the list gets a rank's number of living copies whenever it makes one."""
    counts: list[int] = []
    by_rank: dict[int, WeakSet[Tensor]] = {}

    def store_copy(x: Tensor) -> Tensor:
        copy = x.clone()
        living = by_rank.setdefault(get_ident(), WeakSet())
        living.add(copy)
        counts.append(len(living))
        return copy

    monkeypatch.setattr(asynchronous_evaluation, "store_copy", store_copy)
    monkeypatch.setattr(asynchronous_rank, "MAX_SNAPSHOTS", CAPACITY)
    monkeypatch.setattr(asynchronous_rank, "SMALL_BYTES", 0)
    return counts


def before_gradients(monkeypatch: pytest.MonkeyPatch, hook: Callable[[int, int], object]) -> None:
    """Call `hook(node, number of the gradient)` within each gradient of a rank."""

    def build_straggler(_: object, node: int) -> Any:
        numbers = count()

        def slow_gradient(gradient: Callable[..., Any]) -> Callable[..., Any]:
            def compute(*arguments: object) -> Any:
                hook(node, next(numbers))
                return gradient(*arguments)

            return compute

        return SimpleNamespace(slow_gradient=slow_gradient)

    monkeypatch.setattr(PreparedRun, "build_straggler", build_straggler)


def run_on_ranks(name: str, observe: Callable[[Evaluation], None], survive: bool = False, **keys: Any) -> None:
    settings = build_settings(name, transport={"survive": survive}, **keys)
    if name == "fedfix":
        settings["algorithm"] |= IN_REAL_SECONDS
    runs = [prepare_run(settings) for _ in range(NODES)]
    wire = "gloo" if survive else "shared-memory"
    on_ranks(NODES, lambda world: run_rank(world, runs[world.rank], 0, 0, observe), 60.0, wire, survive)


@for_each(name=ASYNCHRONOUS)
def test_a_simulation_evaluates_at_common_times_without_copies(name: str, copies: list[int]) -> None:
    rows: list[Evaluation] = []
    settings = build_settings(name, rounds=6, evaluate_every=2, clock={"gradient_s": [1, 1, 10]})
    simulate(prepare_run(settings), rows.append)
    assert [row.round for row in rows] == [0, 2, 4, 6]
    assert all(row.free_run and row.free_run.seconds == [row.seconds] * NODES for row in rows[:-1])
    assert not copies


@pytest.mark.parametrize("case", [*ASYNCHRONOUS, "ad-psgd survives", "streaming survives"])
@pytest.mark.long_except("streaming", "async-sgd", "ad-psgd survives")
def test_ranks_evaluate_while_they_train(case: str, copies: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    rows: list[Evaluation] = []
    rows_at_gradients = []

    def slow_down(node: int, number: int) -> None:
        rows_at_gradients.append(len(rows))
        if len(rows) == 1:  # ever slower, until the nodes have met
            sleep(0.002 * number * (3 if node == 2 else 1))

    before_gradients(monkeypatch, slow_down)
    run_on_ranks(case.split()[0], rows.append, "survives" in case, rounds=30, evaluate_every=1)
    assert max(rows_at_gradients) > 1
    assert 0 < max(copies) <= CAPACITY * (2 if case == "async-gradient-push" else 1)  # it has a weighted model too
    assert [row.round for row in rows] == sorted({row.round for row in rows})
    assert [row.seconds for row in rows] == sorted(row.seconds for row in rows)
    assert all(len(row.living_nodes) == NODES for row in rows)
    assert rows[-1].round == 30


def test_a_paused_node_holds_nobody_up(copies: list[int], monkeypatch: pytest.MonkeyPatch, event_log: EventLog) -> None:
    """Node 2 stands still until node 0 is at its last step. The rows show it as it was then, not as it went on."""
    rows: list[Evaluation] = []
    is_released = Event()

    def pause(node: int, number: int) -> None:
        if (node, number) == (0, 39):
            is_released.set()
        assert node != 2 or is_released.wait(30)
        sleep(0 if is_released.is_set() else 0.005)

    before_gradients(monkeypatch, pause)
    run_on_ranks("swift", rows.append, rounds=40, evaluate_every=1)
    assert rows[1].free_run is not None
    assert rows[1].free_run.steps[2] == 0 < rows[1].round
    assert rows[1].node_test_loss[2] == rows[0].node_test_loss[2]
    assert max(copies) <= CAPACITY
    assert sum("evaluations are skipped" in line for line in event_log.messages) == 1


def test_the_clock_counts_messages_but_no_evaluation(monkeypatch: pytest.MonkeyPatch) -> None:
    """The clock is set forward: by 1e3 s while nodes answer their last messages, and by 1e6 s in each evaluation."""
    rows: list[Evaluation] = []
    jumps_s = []
    serve = Pairwise.serve

    async def serve_slowly(mixer: Pairwise, state: Any, x: Tensor, peer: Any) -> None:
        jumps_s.append(1e3 * (peer.node == 0))
        await serve(mixer, state, x, peer)

    def observe(row: Evaluation) -> None:
        rows.append(row)
        jumps_s.append(1e6)

    for module in ("rank", "asynchronous"):
        monkeypatch.setattr(f"decentral.runtime.drivers.{module}.perf_counter", lambda: perf_counter() + sum(jumps_s))
    monkeypatch.setattr(Pairwise, "serve", serve_slowly)
    before_gradients(monkeypatch, lambda _, number: sleep(0.002 * number * (len(rows) == 1)))
    run_on_ranks("ad-psgd", observe, rounds=30, evaluate_every=1)
    assert rows[-1].free_run is not None
    assert all(1e3 < seconds < 1e6 for seconds in rows[-1].free_run.seconds or [0])
    assert jumps_s.count(1e3) == 2, "after so costly a barrier, there is none until the end"


def test_barriers_of_a_timed_run_move_no_row_and_no_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(asynchronous_rank, "BARRIER_EVERY_S", 0.0)
    monkeypatch.setattr(asynchronous_rank, "MAX_SNAPSHOTS", 8)
    length = {"duration_s": 0.5, "evaluate_every_s": 0.0625, "checkpoint": {"every_s": 0.5}}
    slow = {"least_gradient_s": 0.01, "stragglers": [{"node": 1, "slowdown": 7}], "diagnostics": []}
    run = Place(tmp_path, algorithm="ad-psgd", **length, **slow).on_ranks("run", wire="shared-memory")
    *rows, last = read_metrics(run / "metrics.jsonl")
    assert [row.free_run and row.free_run.seconds for row in rows] == [[k / 16] * NODES for k in range(8)]
    assert CheckpointStore(run).list_rounds() == [last.round]


def test_training_goes_on_without_the_store(monkeypatch: pytest.MonkeyPatch, event_log: EventLog) -> None:
    rows: list[Evaluation] = []
    monkeypatch.setattr(AsynchronousStop, "_look", Mock(side_effect=StoreError("gone")))
    run_on_ranks("swift", rows.append, rounds=4, evaluate_every=2)
    assert [row.round for row in rows] == [0, 4]
    assert sum("store is gone" in line for line in event_log.messages) == 1


def test_a_single_process_evaluates_without_its_reporter() -> None:
    rows: list[Evaluation] = []
    run = prepare_run(build_settings("swift", nodes=1, rounds=8, evaluate_every=2))
    on_ranks(1, lambda world: run_rank(world, run, 0, 0, rows.append))
    assert [row.round for row in rows] == [0, 2, 4, 6, 8]
