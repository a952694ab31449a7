"""What a new process of a node needs, for lack of which only one random schedule in thousands would fail."""

from collections.abc import Iterator
from dataclasses import replace

import pytest
import torch

from decentral.algorithms.streaming.asynchronous import Streams
from decentral.algorithms.streaming.rearrangement import leave_group
from decentral.topology.auto.plan import Plan
from decentral.topology.topology import Topology
from tests.fault_schedules.simulation.stand_ins import use_stand_ins
from tests.fault_schedules.streams.streamer import PatientNetwork, Streamer

SIZE = 8


@pytest.fixture(autouse=True)
def _in_virtual_time() -> Iterator[None]:
    with use_stand_ins():
        yield


def train(node: Streamer) -> None:
    node.join()
    while True:
        node.begin_step()
        node.sleep(1)
        node.end_step(torch.zeros(SIZE))


class SlowNetwork(PatientNetwork):
    def draw_delay_s(self) -> float:
        return 0.3


def start_group() -> tuple[PatientNetwork, list[Streamer]]:
    """Start three nodes in one group with a single fragment, and let them step for 5 s."""
    plan = Plan.parse("{nodes: 3, groups: [[0, 1, 2]]}")
    topology = replace(Topology.static("plan", plan.build_graph(), "metropolis"), plan=plan)
    mixer, network = Streams(fragment=SIZE).for_topology(topology), SlowNetwork(0, 3)
    nodes = [Streamer(network.boot(number), mixer, torch.zeros(SIZE)) for number in range(3)]
    network.link_all(dict(enumerate(nodes)))
    for node in nodes:
        node.run(train, node)
    network.advance_to(5)
    return network, nodes


def restart(dead: Streamer) -> Streamer:
    dead.end()
    node = Streamer(dead.host, dead.mixer, torch.zeros(SIZE), returns=True)
    node.run(train, node)
    dead.network.advance_to(dead.network.now_s + 5)
    return node


def test_a_new_process_repeats_no_number_of_a_request() -> None:
    """Its references would get old tags, and a slow member would take its own for the stream's and stay apart."""
    _, (first, *_) = start_group()
    assert abs(restart(first).state.requests - first.state.requests) > 1000


@pytest.mark.parametrize("number", [0, 1])
def test_a_new_process_learns_who_has_left_a_group(number: int) -> None:
    """A node that owns no fragment makes no request, to which the other would answer with its move."""
    network, nodes = start_group()
    responder = nodes[2].responses.responder
    leave_group(responder.node, -1, 0)
    nodes[2].responses.send(responder.respond(None, network.now_s))
    network.advance_to(10)
    assert (0, 2) in nodes[2].state.partners
    assert (0, 2) in restart(nodes[number]).state.partners
