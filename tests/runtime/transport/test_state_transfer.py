"""A node that comes back gets its state in pieces from neighbors that train on meanwhile."""

from concurrent.futures import Future
from contextlib import closing, suppress
from dataclasses import dataclass, field
from math import inf
from threading import Barrier, Thread
from typing import Any

import pytest
import torch
from torch import Tensor

from decentral.runtime.handover import Handover
from decentral.runtime.transport import state_transfer
from decentral.runtime.transport.links import BrokenLinkError
from decentral.runtime.transport.state_transfer import NEVER, Copy, StateFetch, TurnedAwayError, serve_state
from decentral.runtime.transport.tcp.encrypted_stream import EncryptedStream
from tests.runtime.transport.tcp.endpoints import PATIENCE_S, connect_ends

pytestmark = pytest.mark.timeout(60)

SIZE, PIECE_BYTES = 10_000, 4000
ADAM = "shared.optimizer.state.0.exp_avg", "shared.optimizer.state.0.exp_avg_sq"
FACTORS = "shared.optimizer.state.1.left", "shared.optimizer.state.1.right"
FROZEN, OTHER = "shared.model.frozen", "shared.buffer.samples"


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {
        "PIECE_BYTES": 1,
        "SMALL_BYTES": 1,
        "FIRST_REQUEST_BYTES": 2,
        "LARGEST_REQUEST_BYTES": 4,
    }.items():
        monkeypatch.setattr(state_transfer, name, value * PIECE_BYTES)


def build_frozen() -> Tensor:
    return torch.arange(SIZE).bfloat16()


@dataclass
class Neighbor:
    """It takes a step before each copy; its changing tensors then hold 1,000 times its number, plus the step."""

    number: int
    last_step: float = inf  # after which it turns the node away
    together: Barrier | None = None  # at which it waits before its first pieces
    step: int = 0
    frozen: Tensor = field(default_factory=build_frozen)
    sent_bytes: int = 0
    most_copied_bytes: int = 0

    def build_state(self) -> Handover:
        shapes = {"state.x": (SIZE,), ADAM[0]: (100, 50), ADAM[1]: (100, 50), FACTORS[0]: (60, 60), FACTORS[1]: (9, 9)}
        shapes |= {OTHER: (SIZE,), "shared.optimizer.state.0.step": ()}
        tensors = {name: torch.full(shape, 1000.0 * self.number + self.step) for name, shape in shapes.items()}
        return Handover({"step": self.step}, tensors | {ADAM[1]: tensors[ADAM[1]].double(), FROZEN: self.frozen})

    def request_copy(self, copy: Copy[Any]) -> Future[Any]:
        outcome: Future[Any] = Future()
        self.step += 1
        if self.step > self.last_step:
            outcome.set_exception(TurnedAwayError(NEVER))
            return outcome
        outcome.set_result(result := copy(self.step, self.build_state()))
        if isinstance(pieces := result[0], dict):
            self.most_copied_bytes = max(self.most_copied_bytes, sum(map(len, pieces.values())))
            together, self.together = self.together, None
            if together is not None:
                together.wait(PATIENCE_S)
        return outcome

    def answer(self) -> EncryptedStream:
        own, other = connect_ends()
        stream = EncryptedStream(own)
        send = stream.send

        def count(*messages: bytes) -> None:
            self.sent_bytes += sum(map(len, messages))
            send(*messages)

        def serve() -> None:
            with closing(stream), suppress(BrokenLinkError):
                serve_state(stream, self.request_copy)

        stream.send = count  # type: ignore[assignment, method-assign]
        Thread(target=serve, daemon=True).start()
        return EncryptedStream(other, PATIENCE_S)


def begin_fetch(neighbors: list[Neighbor], frozen: Tensor, lines: list[str] | None = None) -> StateFetch:
    notify = print if lines is None else lambda event: lines.append(event.line)
    return StateFetch(9, Handover({}, {FROZEN: frozen}), lambda number: neighbors[number].answer(), notify)


def test_pieces_come_from_all_neighbors_and_what_belongs_together_from_one_step(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(state_transfer, "PROGRESS_EVERY_S", 0.0)
    together, lines = Barrier(3), list[str]()
    neighbors = [Neighbor(number, together=together) for number in range(3)]
    fetch = begin_fetch(neighbors, build_frozen(), lines)

    round, state = fetch.run(0, [1, 2])

    tensors = state.tensors
    assert {name: each.shape for name, each in tensors.items()} == {
        name: each.shape for name, each in neighbors[0].build_state().tensors.items()
    }
    assert round == state.document["step"] == neighbors[0].step
    assert tensors[OTHER].unique().tolist() == [round] == [tensors["shared.optimizer.state.0.step"].item()]
    assert tensors["state.x"].min() >= 1
    assert len(tensors["state.x"].unique()) > 2
    assert torch.equal(tensors[ADAM[0]].double(), tensors[ADAM[1]])
    assert len(torch.cat([tensors[name].view(-1) for name in FACTORS]).unique()) == 1
    assert max(each.most_copied_bytes for each in neighbors) <= 8 * PIECE_BYTES
    assert fetch.name_sources(0).startswith("node 0 and pieces from ")
    assert lines[-1] == "node 9 is rejoining: it has received 134.7 kB of 134.7 kB"


def test_frozen_weights_are_sent_only_where_they_differ() -> None:
    sent_bytes = []
    for changed in (0, 1, SIZE):
        neighbor, frozen = Neighbor(0), build_frozen()
        frozen[:changed] = -1
        _, state = begin_fetch([neighbor], frozen).run(0, [])
        assert torch.equal(state.tensors[FROZEN], neighbor.frozen)
        sent_bytes.append(neighbor.sent_bytes)
    assert [each - sent_bytes[0] for each in sent_bytes[1:]] == pytest.approx([PIECE_BYTES, 2 * SIZE], abs=200)


def test_what_has_arrived_stays_when_a_neighbor_turns_the_node_away() -> None:
    neighbors = [Neighbor(0, last_step=3), Neighbor(1)]
    fetch = begin_fetch(neighbors, build_frozen())
    with pytest.raises(TurnedAwayError) as caught:
        fetch.run(0, [])
    assert caught.value.refusal == NEVER
    _, state = fetch.run(1, [])
    assert (state.tensors["state.x"] // 1000).unique().tolist() == [0, 1]


def test_a_neighbor_that_never_ends_its_step_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_transfer, "_ALIVE_EVERY_S", 0.01)
    monkeypatch.setattr(state_transfer, "LONGEST_WAIT_S", 0.02)
    monkeypatch.setattr(Neighbor, "request_copy", lambda *_: Future())
    with pytest.raises(TurnedAwayError):
        begin_fetch([Neighbor(0)], build_frozen()).run(0, [])


def test_a_small_state_is_of_one_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_transfer, "SMALL_BYTES", 1 << 20)
    neighbors = [Neighbor(0), Neighbor(1)]
    round, state = begin_fetch(neighbors, build_frozen()).run(0, [1])
    assert (round, neighbors[1].step, state.tensors["state.x"].unique().tolist()) == (1, 0, [1.0])
