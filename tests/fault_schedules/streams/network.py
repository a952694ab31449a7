"""Links between streaming nodes that may be very slow, and never break."""

import json
from math import inf

from torch import Tensor

from decentral.algorithms.mixers.streams.messages import Act, Head, read_packets
from decentral.interface.effects import SENDER_DIED, Message
from decentral.interface.peer import Peer
from decentral.runtime.state_serialization import pack, unpack
from tests.fault_schedules.invariants import require
from tests.fault_schedules.kernel import Kernel, Node
from tests.fault_schedules.streams.ledger import Account, Ledger
from tests.fault_schedules.streams.schedule import Schedule


class Network(Kernel):
    """Carries the messages of the living `nodes`, and enters them in the ledger."""

    def __init__(self, schedule: Schedule) -> None:
        super().__init__(schedule.seed)
        self.schedule = schedule
        self.ledger = Ledger(schedule, self.counts)
        self.nodes: dict[int, Node] = {}

    def add_node(self, number: int, x: Tensor, steps: int, lost: set[int]) -> Node:
        peer = Peer(number, self.schedule.nodes, None, round=steps, survives=True, lost=lost)  # type: ignore[arg-type]
        self.nodes[number] = Node(number, x, peer, self.schedule.mixer.init(x, peer), lost)
        self.ledger.accounts[number] = Account(x.clone())
        return self.nodes[number]

    def kill(self, number: int) -> None:
        """The neighbors read what is under way from the node, and then learn of its death."""
        node = self.nodes.pop(number)
        node.is_dead = True
        for other in self.nodes.values():
            self._post(number, other, Message(number, SENDER_DIED, ()), None)

    def reload(self, node: Node) -> None:
        """Save and load the state between two segments."""
        tree, tensors = pack(node.state, "state")
        fresh, copies = self.schedule.mixer.init(node.x, node.peer), {k: v.clone() for k, v in tensors.items()}
        node.state, node.responder = unpack(json.loads(json.dumps(tree, allow_nan=False)), copies, fresh), None
        self.schedule.mixer.resume(node.state, node.peer)

    def carry(self, node: Node, to: int, message: Message, head: Head) -> None:
        assert node.responder is not None
        if to in self.nodes:
            self._post(node.number, self.nodes[to], message, head)
            unread = self.nodes[to].unread[node.number]
            require(unread <= node.responder.depth, f"{unread} messages are unread, more than `depth`")

    def see_read(self, node: Node, message: Message, head: Head | None) -> None:
        if head is None:
            self.ledger.see_loss(node.number, message.sender)
            return
        node.unread[message.sender] -= 1
        for packet in read_packets(message.payload)[0]:
            self.ledger.see_read(node.number, message.sender, *packet)

    def _post(self, sender: int, node: Node, message: Message, head: Head | None) -> None:
        schedule, at_s = self.schedule, self.now_s + self.schedule.calm_delay_s * self.random.random()
        if self.now_s < schedule.calm_s and (delay := schedule.delays.get((sender, node.number))):
            at_s = min(delay.draw_arrival_s(self.now_s, self.random), schedule.calm_s)
        node.arrivals_s[sender] = max(at_s, node.arrivals_s.get(sender, 0.0))
        node.unread[sender] += head is not None
        self.call_at(node.arrivals_s[sender], self._arrive, node, message, head)

    def _arrive(self, node: Node, message: Message, head: Head | None) -> None:
        if node.is_dead:
            self.counts["replies to the dead"] += head is not None and head.act == Act.REPLY and head.bits > 0
            return
        node.inbox.append((message, head))
        self.read_inbox(node)

    def is_quiet(self) -> bool:
        """Whether a segment ends: all nodes are done, no message is in flight, and no responder has a time to wake."""
        return all(
            node.is_done
            and node.responder is not None
            and node.responder.wake_s == inf
            and not node.unread.total()
            and len(node.lost) + len(self.nodes) == self.schedule.nodes
            for node in self.nodes.values()
        )
