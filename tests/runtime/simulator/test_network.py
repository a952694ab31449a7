"""The links of the simulator that survives failures."""

from random import Random

import pytest
import torch

from decentral.runtime.simulator import SimulatedLink, VirtualTime
from decentral.runtime.simulator.event_queue import EventQueue
from decentral.runtime.simulator.network import Network
from decentral.runtime.simulator.packets import Packet


@pytest.mark.parametrize("seed", range(3))
def test_a_lossy_link_passes_each_message_on_once_in_order_and_a_new_link_none_of_the_old(seed: int) -> None:
    random, queue, delivered = Random(seed), EventQueue(2), list[Packet]()
    link = SimulatedLink(0.1, loss=0.4, retransmit_s=0.25)
    time = VirtualTime([1.0, 1.0], lambda *_: link, loss_generator=lambda *_: random)
    network = Network(time, queue, delivered.append, lambda *_: None)
    for link_number in range(2):
        for end in network.connect(0, 1, 0.0):
            network.admit(end)
        for number in range(20):
            network.send(Packet(0, 1, (link_number, number), (torch.zeros(1),)), 0.0)
    while (event := queue.pop()) is not None:
        event.action(event.at_s)
    assert [packet.tag for packet in delivered] == [(1, number) for number in range(20)]
