"""All nodes agree on a round that nobody has begun, however far apart they are, and one after the other is whole."""

import random
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import pytest

from decentral.errors import LostNeighborError
from decentral.runtime.coordination import checkpoint_coordinator
from decentral.runtime.coordination.checkpoint_coordinator import CheckpointCoordinator, CheckpointRequest
from decentral.runtime.launch.world import World
from decentral.runtime.transport.control_links import PIECE_BYTES
from tests.algorithms.contract.ranks import on_ranks


def is_granted(part: CheckpointCoordinator, request: CheckpointRequest, round: int) -> bool:
    part.request(round, request)
    return part.is_agreed(round, request)


@dataclass
class Job:
    """Ranks as threads that do nothing but go from round to round, each at a pace of its own."""

    size: int
    rounds: int
    pauses: list[float]
    asking: dict[int, list[tuple[int, CheckpointRequest]]]  # by rank: the rounds in which it asks, and what for
    apart: int | None = None  # how many rounds nobody may be ahead of the slowest
    wire: str = "gloo"
    padding: str = ""  # of each report
    saved: list[list[tuple[int, CheckpointRequest]]] = field(default_factory=list)
    whole: list[int] = field(default_factory=list)
    told: list[tuple[int, int, str]] = field(default_factory=list)

    def run(self) -> "Job":
        self.at, self.last = [0] * self.size, threading.Barrier(self.size)
        self.saved = on_ranks(self.size, self._rank, wire=self.wire)
        return self

    def _rank(self, world: World) -> list[tuple[int, CheckpointRequest]]:
        rank = world.rank

        def whole(round: int, reports: Sequence[str]) -> str:
            self.whole.append(round)
            return " ".join(sorted(reports))

        def told(round: int, text: str) -> None:
            self.told.append((rank, round, text))

        part = CheckpointCoordinator(tree := world.connect_tree(0, "checkpoints", None), 20.0, whole, told)
        part.start(0)
        saved = []
        for round in range(self.rounds + 1):
            if round == self.rounds:
                self.last.wait(20)  # a run's last evaluation brings all nodes together
            for when, wish in self.asking.get(rank, []):
                if when == round:
                    assert is_granted(part, wish, round)
            wish = part.get_request(round) if part.is_due(round) else CheckpointRequest.NOTHING
            if wish:
                saved.append((round, wish))
                part.report_written(round, f"{rank}@{round}{self.padding}")
            if wish is CheckpointRequest.STOP:
                part.wait_until_complete(round)
                break
            self.at[rank] = round
            while self.apart is not None and round - min(self.at) >= self.apart:
                time.sleep(0.0002)
            time.sleep(self.pauses[rank])
        self.at[rank] = self.rounds * 2
        for round, _ in saved:
            part.wait_until_complete(round)
        part.close(graceful=False)  # as after a SIGTERM
        tree.close()
        return saved


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.long_except("2", "5")
def test_asynchronous_nodes_save_one_round_and_stop_in_another(seed: int) -> None:
    """No barrier holds these nodes together: the fast ones are hundreds of rounds ahead of the slow."""
    draw = random.Random(seed)
    size = draw.choice([1, 2, 5])
    pauses = [draw.choice([0.0002, 0.001, 0.003]) for _ in range(size)]
    asking = {draw.randrange(size): [(3, CheckpointRequest.SAVE)]}
    asking.setdefault(size - 1, []).append((20, CheckpointRequest.STOP))
    job = Job(size, 3000, pauses, asking).run()
    assert all(saved == job.saved[0] for saved in job.saved)
    first, last = job.saved[0][0], job.saved[0][-1]
    assert first[0] >= 3
    assert last[1] is CheckpointRequest.STOP
    assert 20 <= last[0] < 3000
    assert job.whole == [round for round, _ in job.saved[0]]


def test_a_signal_to_all_makes_one_checkpoint() -> None:
    """A scheduler signals every rank at once; each asks at the end of its round, and all mean the same."""
    asking = {rank: [(10, CheckpointRequest.SAVE), (40, CheckpointRequest.STOP)] for rank in range(4)}
    job = Job(4, 3000, [0.001] * 4, asking, apart=2).run()
    assert [len(saved) for saved in job.saved] == [2, 2, 2, 2]
    assert all(saved == job.saved[0] for saved in job.saved)
    assert [round <= limit for (round, _), limit in zip(job.saved[0], (14, 44), strict=True)] == [True, True]


@pytest.mark.parametrize("wire", ["gloo", "shared-memory"])
def test_everyone_learns_what_node_0_made_of_the_reports(wire: str) -> None:
    padding = "." * (PIECE_BYTES // 3)  # together longer than a frame
    job = Job(4, 30, [0.001] * 4, {3: [(5, CheckpointRequest.SAVE)]}, 1, wire, padding).run()
    ((round, _),) = job.saved[0]
    text = " ".join(f"{rank}@{round}{padding}" for rank in range(4))
    assert sorted(job.told) == [(rank, round, text) for rank in (1, 2, 3)]


def test_a_request_close_to_the_end_lets_the_run_end() -> None:
    job = Job(2, 30, [0.0, 0.002], {1: [(29, CheckpointRequest.STOP)]}).run()
    assert job.saved == [[(30, CheckpointRequest.STOP)]] * 2


@pytest.fixture
def parts() -> Iterator[list[CheckpointCoordinator]]:
    """Node 3 hangs on node 1, and nodes 1 and 2 on node 0."""
    trees = on_ranks(4, lambda world: world.connect_tree(0, "checkpoints", None))
    assert [tree.children for tree in trees] == [[1, 2], [3], [], []]
    yield (parts := [CheckpointCoordinator(tree, 5.0, lambda *_: "", lambda *_: None) for tree in trees])
    for part, tree in zip(parts, trees, strict=True):
        part.close(graceful=True)
        tree.close()


def test_a_node_that_does_not_answer_refuses_the_request_and_holds_nobody_up(
    parts: list[CheckpointCoordinator], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoint_coordinator, "ANSWER_S", 0.3)
    monkeypatch.setattr(checkpoint_coordinator, "HOP_S", 0.0)
    *alive, frozen = parts
    for one in alive:
        one.start(0)
    assert not is_granted(alive[2], CheckpointRequest.STOP, 0)
    assert not any(one.is_due(0) for one in alive)
    monkeypatch.undo()
    frozen.start(7)  # its late answer to the first question must not count for the second
    assert not frozen.is_due(9)
    assert is_granted(alive[2], CheckpointRequest.SAVE, 1)
    assert alive[2].get_request(10) is CheckpointRequest.SAVE


def test_all_learn_that_a_node_is_gone_and_wait_for_no_checkpoint(parts: list[CheckpointCoordinator]) -> None:
    *alive, dying = parts
    for one in parts:
        one.start(0)
    dying._tree.close()
    for one in alive:
        assert not is_granted(one, CheckpointRequest.STOP, 0)
        with pytest.raises(LostNeighborError, match="cannot checkpoint without node 3"):
            one.wait_until_complete(0)
