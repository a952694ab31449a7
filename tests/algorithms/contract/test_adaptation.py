"""Streams that fit themselves to their links, in virtual time: bits, window, messages, and groups that change."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from math import inf, nan
from random import Random
from typing import Any

import numpy as np
import pytest
import torch

from decentral.algorithms.gossip.streaming import Streaming
from decentral.algorithms.streaming.adaptation import Adaptation
from decentral.algorithms.streaming.messages import Act, Head, bundle_packets, list_kinds, read_packets
from decentral.algorithms.streaming.pace import LATE, LEAST_PATIENCE, Pace
from decentral.compression.stream_codes import CODES
from decentral.interface.peer import Peer
from decentral.topology.auto.plan import Plan
from decentral.topology.topology import Topology
from tests.algorithms.contract.runs import sgd
from tests.fault_schedules.simulation.stand_ins import use_stand_ins
from tests.fault_schedules.streams.streamer import PatientNetwork, Streamer

SIZE = 1 << 15
SMALL = 1 << 13
"""A model with a quarter of the fragments, which are enough to choose bits."""
Link = Callable[[int, int, float], tuple[float, float]]
"""Returns the steps that a model of 16 bits takes from one node to another at some time, and those of latency."""


@pytest.fixture(autouse=True)
def _in_virtual_time() -> Iterator[None]:
    with use_stand_ins():
        yield


class Job(PatientNetwork):
    """Nodes that take a step each second, each in a direction of its own."""

    def __init__(self, plan: str, link: Link, size: int = SIZE) -> None:
        parsed = Plan.parse(plan)
        topology = replace(Topology.static("plan", parsed.build_graph(), "metropolis"), plan=parsed)
        self.mixer: Any = Streaming(local=sgd(0.1), outer_momentum=0).for_topology(topology).parts[1]
        super().__init__(0, parsed.nodes)
        self.link, self.free_s = link, dict[tuple[int, int], float]()
        self.ways = torch.randn(parsed.nodes, size, generator=torch.Generator().manual_seed(0))
        self.nodes = {node: Streamer(self.boot(node), self.mixer, torch.zeros(size)) for node in range(parsed.nodes)}
        self.link_all(self.nodes)
        for node in self.nodes.values():
            node.run(self._train, node)

    def _train(self, node: Streamer) -> None:
        node.join()
        while True:
            node.begin_step()
            node.sleep(1)
            node.end_step(self.ways[node.number])

    def draw_arrival_s(self, link: Any, packet: Any) -> float:
        edge = link.process.number, link.neighbor
        model_s, latency_s = self.link(*edge, self.now_s)
        nbytes = sum(map(len, packet.payload)) if packet else 0
        self.free_s[edge] = max(self.free_s.get(edge, 0.0), self.now_s) + model_s * nbytes / (2 * self.ways.shape[1])
        return self.free_s[edge] + latency_s

    def read_at(self, at_s: float, number: int = 0) -> dict[str, Any]:
        while self.now_s < at_s:
            self.advance()
        node, models = self.nodes[number], torch.stack([node.x for node in self.nodes.values()])
        found = self.mixer.read_statistics(node.state, node.x, Peer(number, len(self.ways), None))  # type: ignore[arg-type]
        return {**found, "apart_steps": float(models.std(0).mean()), "partners": {**node.state.partners}}


def test_bits_follow_a_link_that_drops_and_comes_back() -> None:
    job = Job("{nodes: 2, groups: [[0, 1]]}", lambda i, j, at_s: (40.0 if 22 < at_s < 72 else 0.5, 0.01), SMALL)
    fast, slow, again = (job.read_at(at_s) for at_s in (21, 71, 102))
    assert [each["bits"] for each in (fast, slow, again)] == [8, 2, 8]
    assert 1.5 <= fast["pass_s"] < 2.5 < slow["pass_s"] < 10


@pytest.mark.parametrize(
    ("data", "groups", "model_steps", "bits"),
    [
        ("agree", [[0, 1, 2, 3, 4]], 200.0, (1, 2)),
        pytest.param("independent", [[0, 1, 2, 3, 4]], 200.0, (2, 2), marks=pytest.mark.long),
        ("cancel", [[0, 1, 2, 3, 4]], 200.0, (4, 2)),
        pytest.param("agree", [[0, 1, 2, 3, 4], [4, 5]], 200.0, (2, 2), marks=pytest.mark.long),
        pytest.param("cancel", [[0, 1, 2, 3, 4]], 0.5, (8, 8), marks=pytest.mark.long),
    ],
)
def test_the_data_choose_the_bits_of_offers_on_a_slow_link(
    data: str, groups: list[list[int]], model_steps: float, bits: tuple[int, int]
) -> None:
    job = Job(f"{{nodes: {max(map(max, groups)) + 1}, groups: {groups}}}", lambda *_: (model_steps, 0.01), SMALL)
    ways = job.ways
    job.ways = {"agree": ways[0] + 0.1 * ways, "independent": ways, "cancel": ways - ways.mean(0)}[data]
    found = job.read_at(100 if model_steps > 1 else 30)
    assert (found["offer_bits"], found["bits"]) == bits
    assert found["apart_steps"] < 25, "without averages, independent ways would be 100 steps apart"


@pytest.mark.parametrize(("bits", "agreement", "has_one_group"), [(2, 1.0, True), (2, 4.0, False), (8, 0.1, True)])
def test_other_offers_have_the_bits_of_the_replies(bits: int, agreement: float, has_one_group: bool) -> None:
    """Those that are independent, those of one among several groups, and those on a fast link."""
    own = Adaptation(window=1, bits=bits, slowness=2.0, agreement=agreement)
    own.choose_offer_bits(has_one_group=has_one_group)
    assert own.offer_bits == bits


def test_offers_that_are_zero_or_not_finite_leave_their_bits_alone() -> None:
    own = Adaptation(window=1, slowness=2.0, agreement=4.0)
    own.record_agreement(nan)
    own.choose_offer_bits(has_one_group=True)
    assert (own.agreement, own.offer_bits) == (4.0, 1)


@pytest.mark.parametrize(("owned", "bundle", "window"), [(16, 1, 2), (32, 2, 4), (64, 4, 8)])
def test_small_fragments_share_messages_while_an_eighth_is_in_flight(owned: int, bundle: int, window: int) -> None:
    own = Adaptation(window=2, bits=2)
    own.choose_bundle(owned, most_window=12)
    assert (own.bundle, own.window) == (bundle, window)


def test_a_slow_link_is_not_taken_for_a_long_one() -> None:
    """Pings that wait behind fragments would make the window grow, and changes come later than they have to."""
    found = Job("{nodes: 4, groups: [[0, 1, 2, 3]]}", lambda *_: (800.0, 0.01)).read_at(60)
    assert found["round_trip_s"] < 2.5  # a ping takes 0.66, and a fragment of 2 bits 4.2
    assert found["window"] == 1


def test_a_pause_of_a_member_does_not_make_the_others_wait_out_its_next() -> None:
    """If late answers counted as usual ones, nodes that come and go would stop the stream for most of the time."""
    pace = Pace(step_s=1.0)
    pace.meet(1, 0.0)
    for began_s, now_s in (0, 2), (2, 102), (90, 103):  # in time; late, after a pause; a probe during that
        pace.record_answer(1, began_s, now_s)
    assert pace.compute_patience_s(1) > 50  # its link may have become slow
    pace.record_answer(1, 103, 105)
    assert pace.compute_patience_s(1) == LEAST_PATIENCE


def test_a_link_that_has_become_slow_gets_more_time() -> None:
    pace = Pace(step_s=1.0)
    pace.meet(1, 0.0)
    for began_s, now_s in (0, 2), (2, 42), (42, 82), (82, 122):
        pace.record_answer(1, began_s, now_s)
    assert pace.compute_patience_s(1) == LATE * 40


@pytest.mark.parametrize(("is_held_back", "bits"), [(True, 8), (False, 2)])
def test_a_slow_pass_costs_bits_only_if_the_processor_is_not_the_limit(is_held_back: bool, bits: int) -> None:
    own = Adaptation(window=2)
    for step in range(30):
        own.exchanges += 1
        if own.end_period(step, step, 1.0, is_held_back):
            own.choose(owned=16, allowed_s=6.0, round_trip_s=0.0, window=2, most_window=12)
            own.begin_period(step, step)
    assert own.bits == bits


@pytest.mark.long
def test_latency_widens_the_window_and_costs_no_bits() -> None:
    found = Job("{nodes: 2, groups: [[0, 1]]}", lambda *_: (0.5, 2.0)).read_at(150)
    assert (found["bits"], found["window"]) == (8, 12)
    assert found["round_trip_s"] == pytest.approx(4, abs=0.1)


@pytest.mark.long
@pytest.mark.parametrize("slow", [{3}, {1, 3}], ids=["line", "link"])
def test_a_member_whose_link_stays_slow_gets_a_pair_and_comes_back(slow: set[int]) -> None:
    def link(i: int, j: int, at_s: float) -> tuple[float, float]:
        return 500.0 if slow <= {i, j} and 20 < at_s < 300 else 1.0, 0.01

    job = Job("{nodes: 4, groups: [[0, 1, 2, 3]]}", link)
    *seen, back = (job.read_at(at_s, 1) for at_s in (*range(30, 300, 10), 480))
    assert {key for each in seen for key in each["partners"]} == {(0, 3)}
    assert max(each["pass_s"] for each in seen) > 20
    assert min(each["pass_s"] for each in seen if each["partners"]) < 3
    assert not back["partners"]
    assert (back["streams"], back["bits"]) == (1, 8)
    assert back["apart_steps"] < 4


@pytest.mark.long
@pytest.mark.parametrize(("spares", "most_steps"), [([[0, 2]], (0, 5)), ([], (20, inf))])
def test_a_spare_link_joins_what_a_death_would_part(spares: list[list[int]], most_steps: tuple[float, float]) -> None:
    job = Job(f"{{nodes: 4, groups: [[1, 2, 3], [0, 1]], spares: {spares}}}", lambda *_: (1.0, 0.01))
    job.call_at(5, lambda: job.nodes.pop(1).end())
    assert most_steps[0] < job.read_at(65)["apart_steps"] < most_steps[1]


@pytest.mark.parametrize("bundles", [False, True])
def test_messages_keep_the_order_of_their_letters(bundles: bool) -> None:
    random, packets = Random(0), []
    while len(packets) < 300:
        act, bits = random.choice([(Act.REQUEST, 0), (Act.DECLINE, 0), *((Act.REPLY, bits) for bits in (2, 4, 16))])
        for _ in range(random.randint(1, 5)):
            head = Head(act, bits, stream=len(packets) // 9, number=len(packets) + 1)
            packed = torch.from_numpy(np.full(CODES[bits].count_bytes(70), len(packets) % 256, "u1")) if bits else None
            packets.append((head, packed))
    messages, kinds = [*bundle_packets(packets, bundles)], list_kinds(70, {2, 4}, bundles)
    read = [each for own, rides in map(read_packets, messages) for each in [*own, *((head, None) for head in rides)]]
    assert [head for head, _ in read] == [head for head, _ in packets]
    assert all(a is b is None or torch.equal(a, b) for (_, a), (_, b) in zip(read, packets, strict=True))
    assert {tuple(map(len, message)) for message in messages} == {tuple(map(len, kind)) for kind in kinds}
