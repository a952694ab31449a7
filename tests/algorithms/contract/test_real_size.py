"""What asynchronous streams do for large models: their fragments, their shadow, and their cost in virtual time."""

from typing import Any

import pytest
import torch

from decentral.algorithms.streaming.asynchronous import Streams
from decentral.algorithms.streaming.costs import ROOM_SHARE, compute_pass_s
from decentral.algorithms.streaming.due_fragments import DueFragments
from decentral.algorithms.streaming.migration import adopt_state
from decentral.algorithms.streaming.outer_momentum import OuterMomentum
from decentral.algorithms.streaming.responder import Moment
from decentral.algorithms.streaming.shadow import Shadow
from decentral.algorithms.streaming.state import StreamsState, StreamState
from decentral.algorithms.streaming.statistics import read_pass_statistics
from decentral.experiment.run import simulate
from decentral.interface.effects import SENDER_DIED, Message
from decentral.interface.processor import Processor
from decentral.interface.resets import ResetLog
from tests.algorithms.contract.problems import shipped
from tests.algorithms.contract.runs import peer_at
from tests.algorithms.laws.methods import prepare_run

pytestmark = pytest.mark.filterwarnings("ignore:an all-reduce links")


@pytest.mark.parametrize("nodes", [2, 8, 64])
def test_fragments_grow_with_the_model_and_few_are_in_flight(nodes: int) -> None:
    mixer = Streams().for_topology(shipped("complete", nodes))
    lengths = []
    for size in (124_000_000, 1_000_000_000, 8_000_000_000):
        parts = mixer.split_model(size)
        assert len(parts) % nodes == 0
        assert nodes * mixer.choose_window(len(parts)) <= len(parts) / 4
        lengths.append(parts[0].stop)
    assert lengths[0] < lengths[1] / 2 < lengths[2] / 4


def test_the_next_fragments_of_each_owner_are_due() -> None:
    due = DueFragments()
    due.add_stream(0, [0, 1], 0.0, [0.0] * 40)
    asked = {0: iter([*range(0, 40, 2)] * 9), 1: iter([*range(1, 40, 2)] * 9)}
    for _ in range(30):  # one owner is three times as fast as the other
        predicted = due.end_step([], room=40)
        exchanges = [(owner, next(asked[owner])) for owner in (0, 0, 0, 1)]
        assert {fragment for _, fragment in exchanges} <= {*predicted}
        for owner, fragment in exchanges:
            due.record_exchange(0, owner, fragment)
    assert len(predicted) == 6
    due.missed[33] = None
    assert due.end_step([17], room=1)[:2] == [17, 33]


def test_without_a_snapshot_the_shadow_has_the_model_as_it_was() -> None:
    generator = torch.Generator().manual_seed(0)
    anchor, way, change = torch.randn(3, 100, generator=generator)
    x = anchor + 0.01 * way
    shadow = Shadow(x, anchor, [slice(0, 50), slice(50, 100)], Processor())
    pending = {1: 0.01 * change[50:]}
    expected = x + 0.01 * change * (torch.arange(100) >= 50)
    shadow.read_model(x, pending, ResetLog(), 0)
    x.fill_(torch.nan)
    torch.testing.assert_close(
        torch.cat([shadow.take(0, pending), shadow.take(1, pending)]), expected, rtol=0, atol=2e-4
    )


def test_a_snapshot_gets_the_changes_since_it_was_taken() -> None:
    """Without them, the same difference would be corrected again."""
    x = torch.ones(4)
    shadow = Shadow(x, torch.zeros(4), [slice(0, 4)], Processor())
    shadow.end_step_(x, {0: torch.full((4,), 2.0)}, [0], renews=True)
    assert x.tolist() == [3.0] * 4
    assert shadow.take(0, {0: torch.full((4,), 5.0)}).tolist() == [8.0] * 4


def build_saved_state(last_tag: int) -> StreamsState:
    """Return a state as release 0.2 saved it, of 11 numbers in four fragments."""
    momentum = OuterMomentum(torch.zeros(11), None, {0: 9, 3: 8, 6: 7, 9: 9}, {(0, 0): 9, (0, 3): 6})
    streams = {0: StreamState(torch.zeros(11), [1, 2, 3, last_tag], [4.0, 3.0, 1.0, 2.0], [0, 1], [2, 0])}
    pending = {1: torch.ones(3), 3: torch.full((2,), 2.0)}
    return StreamsState([], {}, momentum=momentum, streams=streams, averaged_s=[4.0, 3.0, 1.0, 2.0], pending=pending)


def test_a_saved_state_is_fitted_to_other_fragments() -> None:
    state, other = build_saved_state(4), build_saved_state(5)
    state.fragment = 4  # as when it is loaded into a run that has stepped
    for each in (state, other):
        adopt_state(each, [slice(0, 4), slice(4, 8), slice(8, 11)])
    assert torch.cat([*state.pending.values()]).tolist() == [0, 0, 0, 1, 1, 1, 0, 0, 0, 2, 2]
    assert state.averaged_s == state.streams[0].turns_s == [3.0, 1.0, 1.0]
    assert state.momentum is not None
    assert state.momentum.steps == {0: 8, 4: 7, 8: 7}
    tags = zip(state.streams[0].tags, other.streams[0].tags, strict=True)
    assert [ours == theirs for ours, theirs in tags] == [True, True, False]


def test_a_saved_state_with_the_same_fragments_stays() -> None:
    state = build_saved_state(4)
    adopt_state(state, [slice(start, min(start + 3, 11)) for start in range(0, 11, 3)])
    assert (state.streams[0].tags, state.streams[0].queue) == ([1, 2, 3, 4], [2, 0])


def test_a_death_between_two_segments_is_told_before_the_shadow_exists() -> None:
    topology, x = shipped("complete", 3), torch.zeros(8)
    mixer, peer = Streams(outer_momentum=0.5).for_topology(topology), peer_at(topology, 0, ())
    state = mixer.init(x, peer)
    mixer.build_responder(state, x, peer, Moment.START).settle(0.0)
    mixer.resume(state, peer)
    peer.lost = {2}
    responder = mixer.build_responder(state, x, peer, Moment.START)
    state.pace.news = 1  # so that exchanges are due
    assert responder.respond(Message(2, SENDER_DIED, ()), 1.0) == []
    assert {to for to, _ in responder.settle(1.0)} == {1}


def test_deaths_between_two_segments_end_the_exchanges_that_were_left_open() -> None:
    topology, x = shipped("complete", 3), torch.zeros(8)
    mixer = Streams(outer_momentum=0.5).for_topology(topology)
    peers = [peer_at(topology, node, ()) for node in range(3)]
    owner, state, _ = states = [mixer.init(x, peer) for peer in peers]
    first, second, _ = (
        mixer.build_responder(each, x, peer, Moment.STEP) for each, peer in zip(states, peers, strict=True)
    )
    second.settle(0.0)
    for to, payload in first.settle(0.0):
        if to == 1:
            second.respond(Message(0, 0, payload), 0.0)
    assert owner.holds.keys() & state.holds.keys()
    mixer.resume(state, peers[1])
    peers[1].lost = {0, 2}
    responder = mixer.build_responder(state, x, peers[1], Moment.START)
    assert [responder.respond(Message(dead, SENDER_DIED, ()), 1.0) for dead in (0, 2)] == [[], []]
    assert not state.holds


def simulate_passes(monkeypatch: pytest.MonkeyPatch, rounds: int, **clock: Any) -> dict[str, int | float]:
    """Return the statistics of a node's streams at its last step."""
    found: dict[str, int | float] = {}
    serve = Streams.serve

    def read_and_serve(mixer: Streams, state: StreamsState, x: torch.Tensor, peer: Any) -> Any:
        found.update(read_pass_statistics(mixer._build_node(state, x, peer)))
        return serve(mixer, state, x, peer)

    monkeypatch.setattr(Streams, "serve", read_and_serve)
    length = {"rounds": rounds, "evaluate_every": rounds}
    settings = {"nodes": 2, "diagnostics": [], "data": "digits", "model": "linear"} | length
    algorithm = {"name": "streaming", "bits": 8, "fragment": 26}
    clock = {"gradient_s": 0.01, "latency_s": 0, "rate_bit_s": None} | clock
    simulate(prepare_run(settings | {"topology": "complete", "algorithm": algorithm, "clock": clock}), lambda _: None)
    return found


BILLION_S = compute_pass_s(10**9, 25, 2, 8)
LIMITED = {
    "nothing": ({}, 1.0),
    "memory": ({"real_size": {"parameters": 1e9, "gradient_s": 100}}, 1 / ROOM_SHARE),
    "processor": ({"real_size": {"parameters": 1e9, "gradient_s": BILLION_S / 24, "cores": 2}}, 12.0),
    "link": ({"rate_bit_s": 25 * 208 * 8 / 0.1}, 10.0),  # 152 bytes and TCP's header, less its share of a full packet
    "latency": ({"latency_s": 0.01}, 12.5),  # an owner has 12.5 fragments, two at a time
}
"""Settings of the clock, and the steps of a pass."""


@pytest.mark.parametrize("limit", LIMITED)
def test_virtual_time_has_each_limit_and_the_statistics_name_it(limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    clock, steps = LIMITED[limit]
    found = simulate_passes(monkeypatch, max(12, round(3 * steps)), **clock)
    assert found.pop("pass_steps") == pytest.approx(steps, rel=0.2)
    assert found == {f"limited_by_{each}": each == limit for each in ("link", "latency", "processor")}
