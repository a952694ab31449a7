"""What a node of free-running streams does after a step, for a message, and at a deadline."""

from dataclasses import dataclass
from math import inf

from torch import Tensor

from decentral.algorithms.mixers.streams.adaptation import MOST_IN_FLIGHT, MOST_PASS
from decentral.algorithms.mixers.streams.member import answer_requests, end_offer, take_reply, take_request
from decentral.algorithms.mixers.streams.messages import Act, Head, read_letters
from decentral.algorithms.mixers.streams.owner import begin_polls, end_poll, take_answer
from decentral.algorithms.mixers.streams.rearrangement import (
    close_pairs,
    follow_pairs,
    judge_members,
    review_partners,
    take_judgment,
    take_move,
    tell_move,
)
from decentral.algorithms.mixers.streams.state import Offer, OwnerPoll
from decentral.algorithms.mixers.streams.streaming_node import StreamingNode
from decentral.interface.effects import Outgoing
from decentral.interface.peer import SENDER_DIED, Message, Payload


@dataclass(slots=True)
class StreamResponder:
    """The `Responder` of a node; it keeps nothing but in the node's state."""

    node: StreamingNode
    kinds: tuple[Payload, ...]
    depth: int
    budget: float
    fixes_window: bool
    fixes_fragment: bool
    has_stepped: bool = False
    is_last: bool = False
    wake_s: float = inf
    is_held_back: bool = False

    def settle(self, now_s: float) -> Outgoing:
        node, pace = self.node, self.node.state.pace
        node.now_s = now_s
        if not node.state.streams:
            node.set_up()
        node.follow_replacement()
        for number, neighbor in pace.neighbors.items():
            neighbor.is_dead = number in node.peer.lost
        self._follow_pairs()
        node.apply_pending_()
        if self.has_stepped:
            pace.count_step(now_s)
            self._watch_passes()
            node.state.averages_at_step = node.state.averages
            for number in pace.begin_probes(now_s):
                node.send(number, Head(Act.PROBE))
            if node.options.adapts:
                self._adapt()
        elif pace.stepped_s == -inf:
            node.state.rewind(now_s)
            pace.mark_active(now_s)
            self._ping([*pace.neighbors] if node.options.adapts else [])
        if self.is_last:
            pace.is_done = True
            for number in sorted(pace.neighbors.keys() - node.peer.lost):
                node.send(number, Head(Act.NEWS))
        self._go_on()
        return node.take_outgoing()

    def respond(self, message: Message | None, now_s: float) -> Outgoing:
        node = self.node
        node.now_s = now_s
        node.follow_replacement()
        self._follow_pairs()
        if message is not None and message.sender in node.state.pace.neighbors:
            if message.kind == SENDER_DIED:
                forget_member(node, message.sender)
            else:
                letters, requests = read_letters(message.payload)
                for head, packed in letters:
                    self._handle(message.sender, head, packed)
                if requests:
                    self._go_on()  # or the sender's requests could keep a fragment from the node's own for ever
                for request in requests:
                    self._handle(message.sender, request)
        self._go_on()
        return node.take_outgoing()

    def _watch_passes(self) -> None:
        state = self.node.state
        state.pass_watch.count_step(state.averages - state.averages_at_step, is_held_back=self.is_held_back)
        state.pass_watch.warn_of_long_pass(self.node.peer.node, len(self.node.parts), self.budget)

    def _handle(self, sender: int, head: Head, packed: Tensor | None = None) -> None:
        node, pace = self.node, self.node.state.pace
        pace.hear(sender, head, node.now_s)
        match head.act:
            case Act.REQUEST:
                partners = node.state.partners
                if (head.stream, node.peer.node) in partners and (head.stream, sender) not in partners:
                    tell_move(node, sender, head.stream)  # it may have been started again since
                take_request(node, sender, head)
            case Act.REPLY | Act.NO_LEADER:
                take_reply(node, sender, head, packed)
            case Act.OFFER | Act.COPY | Act.DECLINE:
                take_answer(node, sender, head, packed)
            case Act.PROBE | Act.PING:
                node.send(sender, Head(head.act + 1))
            case Act.ECHO:
                pace.end_probe(sender, node.now_s)
            case Act.PONG:
                pace.end_ping(sender, node.now_s)
            case Act.SLOW:
                take_judgment(node, sender, head.stream)
            case Act.MOVE:
                take_move(node, sender, head.stream, head.number)
                self._follow_pairs()

    def _follow_pairs(self) -> None:
        for other in follow_pairs(node := self.node):
            forget_member(node, other)
            close_pairs(node)
            del node.state.pace.neighbors[other]
        if node.closing:
            close_pairs(node)

    def _ping(self, members: list[int]) -> None:
        for member in members:
            neighbor = self.node.state.pace.neighbors.get(member)
            if neighbor is not None and neighbor.pinged_s == inf and not neighbor.is_dead:
                neighbor.pinged_s = self.node.now_s
                self.node.send(member, Head(Act.PING))

    def _adapt(self) -> None:
        """Let each stream choose anew whose period is over."""
        node, pace = self.node, self.node.state.pace
        for index, stream in node.state.streams.items():
            own, owned = stream.adaptation, len(stream.queue)
            if (
                own is None
                or not owned
                or not own.end_period(node.now_s, pace.active_s, pace.step_s, self.is_held_back)
            ):
                continue
            # Changes that wait for the end of a step limit the passes over a large model, whatever the bits.
            steps = max(MOST_PASS, 2 * len(node.streams) * node.parts[-1].stop / node.room)
            most = node.window if self.fixes_window else max(min(owned, MOST_IN_FLIGHT), node.window)
            own.choose(owned, steps * pace.step_s, pace.find_round_trip_s(stream.present), node.window, most)
            own.choose_bundle(0 if self.fixes_fragment else owned, most)
            if node.options.spares is not None and index < len(node.options.streams):
                judge_members(node, index)
            own.begin_period(node.now_s, pace.active_s)
            self._ping(stream.present)
        review_partners(node)

    def _go_on(self) -> None:
        """Do all that can be done now, and find the time of the next deadline."""
        node, state = self.node, self.node.state
        for poll in [
            hold for hold in state.holds.values() if isinstance(hold, OwnerPoll) and hold.deadline_s <= node.now_s
        ]:
            end_poll(node, poll)
        self.wake_s = answer_requests(node) if state.waiting else inf
        for index in sorted(state.streams, key=self._find_turn_s):
            begin_polls(node, index)
        if state.pace.is_done:
            node.apply_pending_()
        self.wake_s = min(
            [self.wake_s, *(hold.deadline_s for hold in state.holds.values() if isinstance(hold, OwnerPoll))]
        )

    def _find_turn_s(self, index: int) -> float:
        stream = self.node.state.streams[index]
        return stream.turns_s[stream.queue[0]] if stream.queue else 0.0


def forget_member(node: StreamingNode, member: int) -> None:
    """End all exchanges with a neighbor that is gone."""
    state = node.state
    state.pace.meet(member, node.now_s)
    state.pace.neighbors[member].is_dead = True
    state.partners = {key: partner for key, partner in state.partners.items() if key[1] != member}
    state.waiting = [request for request in state.waiting if request.owner != member]
    for holds in (state.holds, state.overdue):
        for fragment, hold in [*holds.items()]:
            if isinstance(hold, Offer) and hold.owner == member:
                del holds[fragment]
                end_offer(node, hold, None)
            elif isinstance(hold, OwnerPoll) and member in hold.awaited:
                hold.awaited.remove(member)
                if not hold.awaited:
                    end_poll(node, hold)
