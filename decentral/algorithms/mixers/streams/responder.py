"""What a node of free-running streams does after a step, for a message, and at a deadline."""

from dataclasses import dataclass
from enum import Enum
from math import inf

from torch import Tensor

from decentral.algorithms.mixers.streams.adaptation import MOST_IN_FLIGHT, count_allowed_steps
from decentral.algorithms.mixers.streams.member import answer_requests, end_offer, take_reply, take_request
from decentral.algorithms.mixers.streams.messages import Act, Head, read_letters
from decentral.algorithms.mixers.streams.model_access import add_changes_, exchange_with_model_, follow_model
from decentral.algorithms.mixers.streams.owner import begin_polls, end_poll, take_answer
from decentral.algorithms.mixers.streams.rearrangement import (
    close_pairs,
    follow_pairs,
    judge_members,
    review_partners,
    take_judgment,
    take_move,
    tell_move,
    tell_moves,
)
from decentral.algorithms.mixers.streams.state import Offer, OwnerPoll
from decentral.algorithms.mixers.streams.stream_options import LARGE_FRAGMENT
from decentral.algorithms.mixers.streams.streaming_node import StreamingNode
from decentral.interface.effects import Outgoing
from decentral.interface.peer import SENDER_DIED, Message, Payload


class Moment(Enum):
    """When the node's own thread calls `settle`."""

    START = "before the gradient of a segment's first step, or of the first one with a replaced model"
    CATCH_UP = "between a gradient and its step, after a pause"
    STEP = "after a step"
    LOCAL_STEP = "after a step that begins no exchanges"
    END = "after the last step of a segment"


@dataclass(slots=True)
class StreamResponder:
    """The `Responder` of a node; it keeps nothing but in the node's state. Only `settle` and `flush` use `x: (d,)`."""

    node: StreamingNode
    x: Tensor
    moment: Moment
    kinds: tuple[Payload, ...]
    depth: int
    budget: float
    fixes_window: bool
    fixes_fragment: bool
    wake_s: float = inf
    is_held_back: bool = False

    def settle(self, now_s: float) -> Outgoing:
        node = self.node
        pace = self.node.state.pace
        node.now_s = now_s
        pace.is_held_back = self.is_held_back
        follow_model(node, self.x, is_training=self.moment is not Moment.END)
        for number, neighbor in pace.neighbors.items():
            neighbor.is_dead = number in node.peer.lost
        self._follow_pairs()
        if self.moment in (Moment.STEP, Moment.LOCAL_STEP):
            exchange_with_model_(node, self.x)
        elif self.moment is not Moment.START:
            add_changes_(node, self.x)
        if self.moment is Moment.STEP:
            self._end_step()
        elif pace.stepped_s == -inf:
            node.state.rewind(now_s)
            pace.mark_active(now_s)
            self._ping([*pace.neighbors])
        if self.moment is Moment.END:
            pace.is_done = True
            for number in sorted(pace.neighbors.keys() - node.peer.lost):
                node.send(number, Head(Act.NEWS))
        self._go_on()
        return node.take_outgoing()

    def flush(self) -> None:
        """Give the model of a node that has taken its last step the changes that wait."""
        add_changes_(self.node, self.x)

    def respond(self, message: Message | None, now_s: float) -> Outgoing:
        node = self.node
        node.now_s = now_s
        if node.state.shadow is None:  # a death between two segments is told before the first `settle`
            if message is not None and message.sender in node.state.pace.neighbors:
                forget_member(node, message.sender)
            return []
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

    def _end_step(self) -> None:
        node = self.node
        state = self.node.state
        pace = self.node.state.pace
        pace.count_step(node.now_s)
        passes = (state.averages - state.averages_at_step) / (len(node.parts) * len(node.streams))
        state.averages_at_step = state.averages
        state.pass_watch.count_step(passes, is_held_back=pace.is_anyone_held_back)
        state.pass_watch.warn_of_long_pass(node.peer.node, self.budget)
        for number in pace.begin_probes(node.now_s):
            node.send(number, Head(Act.PROBE))
        if node.options.adapts:
            self._adapt()

    def _handle(self, sender: int, head: Head, packed: Tensor | None = None) -> None:
        node = self.node
        pace = self.node.state.pace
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
                if head.step_s == inf:  # it has been started again
                    tell_moves(node, sender)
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
        node = self.node
        pace = self.node.state.pace
        for index, stream in node.state.streams.items():
            own = stream.adaptation
            owned = len(stream.queue)
            if (
                own is None
                or not owned
                or not own.end_period(node.now_s, pace.active_s, pace.step_s, pace.is_held_back)
            ):
                continue
            steps = count_allowed_steps(node.least_pass_steps)
            most = node.window if self.fixes_window else max(min(owned, MOST_IN_FLIGHT), node.window)
            own.choose(owned, steps * pace.step_s, pace.find_round_trip_s(stream.present), node.window, most)
            own.choose_offer_bits(has_one_group=node.has_one_group)
            is_bundled = not self.fixes_fragment and node.parts[0].stop < LARGE_FRAGMENT
            own.choose_bundle(owned if is_bundled else 0, most)
            if node.options.spares is not None and index < len(node.options.streams):
                judge_members(node, index)
            own.begin_period(node.now_s, pace.active_s)
            # A full link shows no shorter round trip, and the pings would take a part of it.
            self._ping([j for j in stream.present if own.slowness < 0.5 or pace.find_round_trip_s([j]) == 0])
        review_partners(node)

    def _go_on(self) -> None:
        """Do all that can be done now, and find the time of the next deadline."""
        node = self.node
        state = self.node.state
        for poll in [
            hold for hold in state.holds.values() if isinstance(hold, OwnerPoll) and hold.deadline_s <= node.now_s
        ]:
            end_poll(node, poll)
        node.retry_s = inf
        if state.waiting:
            answer_requests(node)
        for index in sorted(state.streams, key=self._find_turn_s):
            begin_polls(node, index)
        deadlines_s = (hold.deadline_s for hold in state.holds.values() if isinstance(hold, OwnerPoll))
        self.wake_s = min([node.retry_s, *deadlines_s])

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
                end_offer(node, node.shadow.begin_pass(fragment), hold, None)
            elif isinstance(hold, OwnerPoll) and member in hold.awaited:
                hold.awaited.remove(member)
                if not hold.awaited:
                    end_poll(node, hold)
