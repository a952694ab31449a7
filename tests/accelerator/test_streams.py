"""No method lets two streams of a GPU touch the same memory unordered, and gossip never makes the host wait."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any

import pytest
import torch

from decentral.interface.algorithm import Algorithm
from decentral.interface.peer import Gather
from decentral.runtime.launch.world import World
from decentral.runtime.transport.gpu.streams import CommStream
from decentral.topology.topology import Topology
from tests.accelerator.streams import WatchedGPU, build_backend, on_watched_gpu, pretend_gpu, use_stream, watch_gradient
from tests.algorithms.contract.cases import ALL, CASES, ROUNDS, Case, built, common_start, few
from tests.algorithms.contract.fixed_schedules import SCHEDULES
from tests.algorithms.contract.problems import LAYOUTS, Quadratics
from tests.algorithms.contract.ranks import on_ranks
from tests.algorithms.contract.runs import play
from tests.algorithms.contract.stepped_rank import build_rank
from tests.runtime.drivers.answers import no_gradient

QUICK = {"gradient-tracking awc", "choco atc top-k"}


@pytest.fixture(autouse=True)
def _gpu() -> Iterator[None]:
    with pretend_gpu():
        yield


def run_watched(name: str, case: Case, rounds: int = ROUNDS) -> list[WatchedGPU]:
    return watch_rounds(built(name, case), few(case), rounds)


def watch_rounds(algorithm: Algorithm, topology: Topology, rounds: int = ROUNDS) -> list[WatchedGPU]:
    """Some rounds on ranks whose GPUs are watched."""
    problem = Quadratics.draw(topology.nodes, noisy_rounds=ROUNDS)
    starts = torch.from_numpy(common_start(problem)).float()

    def work(world: World) -> WatchedGPU:
        placed = replace(world, backend=build_backend(world.device))
        with on_watched_gpu(world.rank) as gpu:
            gradient = watch_gradient(problem.gradient(world.rank, torch.float32))
            driver = build_rank(placed, topology, gradient, run=7, epoch=1)
            try:
                play(algorithm, driver, topology, starts, rounds, LAYOUTS["many blocks"])
                driver.synchronize()
            finally:
                driver.close()
        return gpu

    return on_ranks(topology.nodes, work, wire="colored")


@pytest.mark.parametrize(
    ("name", "case"),
    [
        pytest.param(*param.values, id=param.id, marks=[pytest.mark.long] * (str(param.id) not in QUICK))
        for param in ALL
    ],
)
def test_no_two_streams_touch_the_same_bytes_unordered(name: str, case: Case) -> None:
    for gpu in run_watched(name, case):
        assert gpu.races == []


def test_the_host_reads_nothing_in_a_step_of_gossip() -> None:
    case = CASES["dsgd"]["cta"]
    assert [gpu.host_reads for gpu in run_watched("dsgd", case, rounds=3)] == [0] * few(case).nodes


@pytest.mark.long_except("overlapping")
@pytest.mark.parametrize("case", SCHEDULES)
def test_fragments_on_a_fixed_schedule_neither_race_nor_make_the_host_wait(case: str) -> None:
    for gpu in watch_rounds(*SCHEDULES[case].build()):
        assert (gpu.races, gpu.host_reads) == ([], 0)


def test_gathers_go_over_nccl_without_races() -> None:

    def work(world: World) -> tuple[frozenset[str], list[float], WatchedGPU]:
        with on_watched_gpu(world.rank) as gpu:
            driver = build_rank(replace(world, backend=build_backend(world.device)), None, no_gradient, run=7, epoch=1)
            total = torch.zeros(3)
            for round in range(4):
                driver.begin_round(round)
                gathered: Any = driver.answer(Gather((torch.full((1 + round // 2,), 10.0 * round + world.rank),)))
                total += torch.stack([payload[0][0] for payload in gathered.values()])
            driver.synchronize()
            driver.close()
        return driver.transports, total.tolist(), gpu

    for transports, total, gpu in on_ranks(3, work, wire="colored"):
        assert (transports, total, gpu.races, gpu.host_reads) == ({"NCCL"}, [60, 64, 68], [], 0)


def _activate_without_waiting(stream: Any) -> AbstractContextManager[None]:
    return use_stream(stream._stream)


@pytest.mark.parametrize(
    ("method", "without"), [("make_compute_wait", lambda *_: None), ("activate", _activate_without_waiting)]
)
def test_a_wait_that_is_left_out_is_found(
    method: str, without: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(CommStream, method, without)
    case = next(iter(CASES["dsgd"].values()))
    assert any(gpu.races for gpu in run_watched("dsgd", case, rounds=3))
