"""The entry points of asynchronous streams: what a node does after a step, for a message, and at a deadline.

The driver calls `settle` in the node's own thread, and `respond` in the thread that has read a message or keeps the
time. It makes one call at a time, and sends the messages that the call returns.
`owner.py` and `member.py` have the two sides of an exchange.
"""

from dataclasses import dataclass
from enum import Enum
from math import inf

from torch import Tensor

from decentral.algorithms.streaming.adaptation import MOST_IN_FLIGHT, count_allowed_steps
from decentral.algorithms.streaming.member import answer_requests, end_offer, handle_reply, queue_request
from decentral.algorithms.streaming.messages import Act, Head, read_packets
from decentral.algorithms.streaming.model_access import add_changes_, ensure_shadow, exchange_with_model_
from decentral.algorithms.streaming.owner import begin_polls, end_poll, handle_answer
from decentral.algorithms.streaming.pass_watch import is_too_slow
from decentral.algorithms.streaming.rearrangement import (
    close_pairs,
    leave_group,
    record_move,
    report_slow_members,
    review_partners,
    tell_move,
    tell_moves,
    update_pairs,
)
from decentral.algorithms.streaming.state import Offer, OwnerPoll
from decentral.algorithms.streaming.stream_options import LARGE_FRAGMENT
from decentral.algorithms.streaming.streaming_node import StreamingNode
from decentral.interface.effects import Outgoing
from decentral.interface.peer import SENDER_DIED, Message, Payload


class Moment(Enum):
    """The point of the training loop at which the node's own thread calls `settle`."""

    START = "before the gradient of a segment's first step, or of the first one with a replaced model"
    CATCH_UP = "between a gradient and its step, after a pause"
    STEP = "after a step"
    LOCAL_STEP = "after a step that begins no exchanges"
    END = "after the last step of a segment"


@dataclass(slots=True)
class StreamResponder:
    """The `Responder` of asynchronous streams. The mixer builds a new one for each call of `settle`.

    What must last is kept in `node.state`. `Responder` describes the attributes that are not listed here.

    Args:
        x: `(d,)`, the model. Only the node's own thread uses it.
        fixes_window: whether the user has given `window`, so that streams must not raise it.
        fixes_fragment: whether the user has given `fragment`, so that streams must not bundle fragments.
    """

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
    line_rate: float = inf

    def settle(self, now_s: float) -> Outgoing:
        """Give the model its pending changes and take snapshots, as far as `moment` allows; return what to send."""
        node = self.node
        pace = self.node.state.pace
        node.now_s = now_s
        pace.is_held_back = self.is_held_back
        ensure_shadow(node, self.x, is_training=self.moment is not Moment.END)
        for number, neighbor in pace.neighbors.items():
            if neighbor.is_dead and number not in node.peer.lost:
                tell_moves(node, number)
            neighbor.is_dead = number in node.peer.lost
        self._update_pairs()
        if self.moment in (Moment.STEP, Moment.LOCAL_STEP):
            exchange_with_model_(node, self.x)
        elif self.moment is not Moment.START:
            add_changes_(node, self.x)
        if self.moment is Moment.STEP:
            self._end_step()
        elif pace.stepped_s == -inf:  # the first call of this segment
            node.state.rewind(now_s)
            pace.mark_active(now_s)
            self._ping([*pace.neighbors])
        if self.moment is Moment.END:
            pace.is_done = True
            for number in sorted(pace.neighbors.keys() - node.peer.lost):
                node.send(number, Head(Act.NEWS))
        self._advance()
        return node.pop_outgoing()

    def flush(self) -> None:
        """Give the model of a node that has taken its last step the changes that wait."""
        add_changes_(self.node, self.x)

    def respond(self, message: Message | None, now_s: float) -> Outgoing:
        """Handle a neighbor's message or death, or a deadline if `message` is None; return what to send."""
        node = self.node
        node.now_s = now_s
        if node.state.pace.stepped_s == -inf:
            # Before a segment's first `settle`, only deaths are told, and by the node's own thread.
            if message is not None and message.sender in node.state.pace.neighbors:
                ensure_shadow(node, self.x, is_training=self.moment is not Moment.END)
                forget_member(node, message.sender)
            return []
        self._update_pairs()
        if message is not None and message.sender in node.state.pace.neighbors:
            if message.kind == SENDER_DIED:
                forget_member(node, message.sender)
            else:
                packets, requests = read_packets(message.payload)
                for head, packed in packets:
                    self._handle(message.sender, head, packed)
                if requests:
                    # The node's own exchanges go first, or the sender's requests could keep a fragment for ever.
                    self._advance()
                for request in requests:
                    self._handle(message.sender, request)
        self._advance()
        return node.pop_outgoing()

    def _end_step(self) -> None:
        """Count a step, probe silent neighbors, and let the streams adapt."""
        node = self.node
        state = self.node.state
        pace = self.node.state.pace
        pace.count_step(node.now_s)
        passes = (state.averages - state.averages_at_step) / (len(node.parts) * len(node.streams))
        state.averages_at_step = state.averages
        is_line_slow = is_too_slow(self.line_rate * pace.own_step_s, self.x.numel())
        state.pass_watch.count_step(passes, is_held_back=pace.is_anyone_held_back and not is_line_slow)
        state.pass_watch.warn_of_long_pass(node.peer.node, self.budget)
        for number in pace.begin_probes(node.now_s):
            node.send(number, Head(Act.PROBE))
        if node.options.adapts:
            self._adapt()

    def _handle(self, sender: int, head: Head, packed: Tensor | None = None) -> None:
        """Pass one packet to the function for its kind."""
        node = self.node
        pace = self.node.state.pace
        has_not_stepped = head.act in (Act.PROBE, Act.PING) and head.step_s == inf
        if pace.neighbors[sender].is_dead or has_not_stepped:  # it may be a new process, which knows of no move
            tell_moves(node, sender)
        pace.hear(sender, head, node.now_s)
        match head.act:
            case Act.REQUEST:
                partners = node.state.partners
                if (head.stream, node.peer.node) in partners and (head.stream, sender) not in partners:
                    tell_move(node, sender, head.stream)  # the sender has missed the move, perhaps by a restart
                queue_request(node, sender, head)
            case Act.REPLY | Act.NO_LEADER:
                handle_reply(node, sender, head, packed)
            case Act.OFFER | Act.COPY | Act.DECLINE:
                handle_answer(node, sender, head, packed)
            case Act.PROBE | Act.PING:
                node.send(sender, Head(Act.ECHO if head.act == Act.PROBE else Act.PONG))
            case Act.ECHO:
                pace.end_probe(sender, node.now_s)
            case Act.PONG:
                pace.end_ping(sender, node.now_s)
            case Act.SLOW:
                leave_group(node, sender, head.stream)
            case Act.MOVE:
                record_move(node, sender, head.stream, head.number)
                self._update_pairs()

    def _update_pairs(self) -> None:
        """Open and close the streams of two nodes that come and go, and forget the neighbors of ended bridges."""
        node = self.node
        for other in update_pairs(node):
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
        """Let each stream whose period of measurement is over choose its bits, window and bundles anew."""
        node = self.node
        pace = node.state.pace
        for index, stream in node.state.streams.items():
            adaptation = stream.adaptation
            owned = len(stream.queue)
            if adaptation is None or not owned:
                continue
            if not adaptation.end_period(node.now_s, pace.active_s, pace.step_s, pace.is_held_back):
                continue
            allowed_s = count_allowed_steps(node.least_pass_steps) * pace.step_s
            largest_window = node.window if self.fixes_window else max(min(owned, MOST_IN_FLIGHT), node.window)
            adaptation.choose(owned, allowed_s, pace.find_round_trip_s(stream.present), node.window, largest_window)
            adaptation.choose_offer_bits(has_one_group=node.has_one_group)
            may_bundle = not self.fixes_fragment and node.parts[0].stop < LARGE_FRAGMENT
            adaptation.choose_bundle(owned if may_bundle else 0, largest_window)
            is_group_of_plan = node.options.spares is not None and index < len(node.options.streams)
            if is_group_of_plan:
                report_slow_members(node, index)
            adaptation.begin_period(node.now_s, pace.active_s)
            # A full link shows no shorter round trip, and the pings would take a part of it.
            is_link_idle = adaptation.slowness < 0.5
            self._ping([j for j in stream.present if is_link_idle or pace.find_round_trip_s([j]) == 0])
        review_partners(node)

    def _advance(self) -> None:
        """End the exchanges whose deadline has passed, answer requests, begin new exchanges, and set `wake_s`."""
        node = self.node
        state = node.state
        polls = (hold for hold in state.holds.values() if isinstance(hold, OwnerPoll))
        expired = [poll for poll in polls if poll.deadline_s <= node.now_s]
        for poll in expired:
            end_poll(node, poll)
        node.retry_s = inf
        if state.waiting:
            answer_requests(node)
        for index in sorted(state.streams, key=self._find_turn_s):
            begin_polls(node, index)
        deadlines_s = (hold.deadline_s for hold in state.holds.values() if isinstance(hold, OwnerPoll))
        self.wake_s = min([node.retry_s, *deadlines_s])

    def _find_turn_s(self, index: int) -> float:
        """Return when the fragment that is next in a stream's queue was last exchanged."""
        stream = self.node.state.streams[index]
        return stream.turns_s[stream.queue[0]] if stream.queue else 0.0


def forget_member(node: StreamingNode, member: int) -> None:
    """Mark a neighbor as dead. Offers to it end without a mean, and the node's own exchanges go on without it."""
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
