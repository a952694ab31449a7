"""The owner's part of an exchange: it asks the members for a fragment, and replies with the mean."""

from math import inf

from numpy import float32
from torch import Tensor

from decentral.algorithms.mixers.streams.adaptation import LEAST_PASS
from decentral.algorithms.mixers.streams.member import find_holder
from decentral.algorithms.mixers.streams.messages import Act, Head, Numbers
from decentral.algorithms.mixers.streams.state import OwnerPoll
from decentral.algorithms.mixers.streams.streaming_node import StreamingNode

_GOLDEN = 0.618  # its multiples spread the first fragments of the streams over the model
_LOOKAHEAD = 8  # free fragments that an owner considers, so that a message costs the same with thousands


def begin_polls(node: StreamingNode, index: int) -> None:
    """Fill the node's window in a stream, as long as some member steps."""
    state, me = node.state, node.peer.node
    stream, pace = state.streams[index], state.pace
    window, bundle = (node.window, 1) if (own := stream.adaptation) is None else (own.window, own.bundle)
    if stream.polls > window - bundle or index in node.closing:
        return
    has_left = (index, me) in state.partners
    present = [j for j in node.streams[index].members if not node.is_absent(j)]
    present = [j for j in present if ((index, j) in state.partners) == has_left] if state.partners else present
    if present != stream.present:
        _take_fragments(node, index, present)
    if present == [me] and (state.momentum is None or has_left):  # alone, an exchange is only an outer step
        return
    if pace.is_done and all(j == me or pace.neighbors[j].is_done for j in present):
        return
    # A node whose step takes long goes on for the sake of the others.
    serves_others = len(present) > 2 and node.now_s >= pace.outrun_s
    while stream.polls < window and (serves_others or node.has_room(index, me)):
        if (fragment := _choose_fragment(node, index)) is None:
            return
        _begin(node, index, fragment)


def _take_fragments(node: StreamingNode, index: int, present: list[int]) -> None:
    """Find the fragments that the node owns: its share, and a share of those of absent members."""
    members, stream, count = node.streams[index].members, node.state.streams[index], len(node.parts)

    def find_owner(fragment: int) -> int:
        lap, place = divmod(fragment + index, len(members))
        return members[place] if members[place] in present else present[(lap + place) % len(present)]

    first = int(index * _GOLDEN * count)
    owned = (fragment for fragment in range(count) if find_owner(fragment) == node.peer.node)
    stream.present, stream.queue = present, sorted(owned, key=lambda f: (stream.turns_s[f], (f - first) % count))


def _choose_fragment(node: StreamingNode, index: int) -> int | None:
    """Return the first fragment of the queue that is free, unless the stream has to wait for one before it."""
    stream, pace = node.state.streams[index], node.state.pace
    pause_s = 0.0 if stream.adaptation is None or pace.step_s == inf else LEAST_PASS * pace.step_s
    for fragment in stream.queue[: len(node.state.holds) + _LOOKAHEAD]:
        news, tried_s = stream.tried.get(fragment, (0, -inf))
        if pace.news == news or node.now_s - tried_s < pace.step_s / 2:  # about once a step at most
            continue
        if node.now_s - tried_s < pause_s and stream.turns_s[fragment] >= tried_s:
            continue
        if (holder := find_holder(node, fragment)) is None:
            return fragment
        # A stream that passes over it again and again would never get a fragment that others are busy with.
        is_overtaken = holder.request.stream != index and holder.request.turn_s > stream.turns_s[fragment]
        if is_overtaken and not node.is_absent(holder.owner):
            break
    return None


def _begin(node: StreamingNode, index: int, fragment: int) -> None:
    state, stream, me = node.state, node.state.streams[index], node.peer.node
    state.requests = state.requests % ((1 << 32) - 1) + 1
    if state.pace.is_outdated(state.averaged_s[fragment]):  # without a common reference, members offer 16 bits
        stream.tags[fragment] = (stream.tags[fragment] + 1) % (1 << 32)
    turn_s = float(float32(stream.turns_s[fragment]))  # as the members read it: all must agree on the order
    head = Head(Act.REQUEST.value, 0, False, False, index, fragment, state.requests, stream.tags[fragment], turn_s)
    head = head._replace(width=(stream.adaptation or node.streams[index]).bits)
    # Each owner begins with the member after itself. In one order for all, they would queue at one line after another.
    awaited = sorted((j for j in stream.present if j != me), key=lambda j: (j < me, j))
    deadline_s = node.now_s + max(map(state.pace.compute_patience_s, awaited), default=0.0)
    poll = OwnerPoll(me, head, node.now_s, state.pace.steps, awaited, deadline_s)
    state.holds[fragment], stream.tried[fragment] = poll, (state.pace.news, node.now_s)
    stream.polls += 1
    for member in awaited:
        node.send(member, head)
    if not awaited:
        end_poll(node, poll)


def take_answer(node: StreamingNode, member: int, head: Head, packed: Tensor | None) -> None:
    """Add a member's answer to its exchange, and end that with the last one."""
    pace, poll = node.state.pace, node.state.holds.get(head.fragment)
    if not isinstance(poll, OwnerPoll) or poll.request.number != head.number or member not in poll.awaited:
        if (began_s := pace.neighbors[member].overdue.pop(head.number, None)) is not None:
            pace.record_answer(member, began_s, node.now_s)
        if head.act != Act.DECLINE:
            node.send(member, head._replace(act=Act.REPLY))
        return
    pace.record_answer(member, poll.began_s, node.now_s)
    if (own := node.state.streams[head.stream].adaptation) is not None and head.act == Act.OFFER:
        own.answers_s[member] = min(own.answers_s.get(member, inf), node.now_s - poll.began_s)
    poll.awaited.remove(member)
    poll.answers[member] = head
    if packed is not None:
        is_kept = bool(poll.awaited) or not node.x.is_cpu  # the message is valid only until the return
        packed = node.pool.allocate(len(packed), packed.dtype, node.x.device).copy_(packed) if is_kept else packed
        poll.offers.append(Numbers(head.bits, bool(head.is_relative), packed))
    if not poll.awaited:
        end_poll(node, poll)


def end_poll(node: StreamingNode, poll: OwnerPoll) -> None:
    """End an exchange with the answers that have come; members that have not answered are late."""
    state, head = node.state, poll.request
    stream, acts = state.streams[head.stream], [answer.act for answer in poll.answers.values()]
    del state.holds[head.fragment]
    stream.polls -= 1
    for member in poll.awaited:
        state.pace.neighbors[member].overdue[head.number] = poll.began_s
    # If a member was busy with another stream, the fragment keeps its place in the order, and so comes first in time.
    if all(answer.act != Act.DECLINE or answer.turn_s == inf for answer in poll.answers.values()):
        stream.turns_s[head.fragment] = node.now_s
    snapshot, leap, copies = node.take_snapshot(head.fragment)
    if Act.OFFER in acts or (Act.COPY in acts and not copies):
        node.add_change(poll, _average(node, poll, snapshot, copies), leap)
        if copies and any(offer.is_relative for offer in poll.offers):  # few bits cannot bridge a standstill
            state.averaged_s[head.fragment] = -inf
    else:
        node.add_change(poll, None, leap)
        for member in (member for member, answer in poll.answers.items() if answer.act == Act.COPY):
            node.send(member, head._replace(act=Act.NO_LEADER))
            node.mark_averaged(poll)
        if acts:  # all have declined, so the fragment stays first in the queue
            return
    if stream.adaptation is not None:
        stream.adaptation.exchanges += 1
    if head.fragment in stream.queue:
        stream.queue.remove(head.fragment)
        stream.queue.append(head.fragment)


def _average(node: StreamingNode, poll: OwnerPoll, snapshot: Tensor, copies: bool) -> Tensor:
    """Send the mean to the members; return the owner's change `(n,)`, with which the changes of all sum to 0."""
    head, reference = poll.request, node.get_reference(poll.request)
    relative = sum(offer.is_relative for offer in poll.offers)
    mean = node.create_zeros(head.fragment) if copies else snapshot
    for offer in poll.offers:
        offer.add_to_(mean)
    if reference is not None:
        mean.add_(reference, alpha=relative)
    mean.div_(len(poll.offers) + (not copies))
    needs_whole = any(answer.act != Act.DECLINE and not answer.is_relative for answer in poll.answers.values())
    # Those who get the whole mean take it as their reference, so the others' must move as far.
    step = node.encode(mean, head, reference, is_wide=needs_whole or copies) if relative else None
    whole = node.encode(mean, head, None) if needs_whole else None
    for member, answer in poll.answers.items():
        follows = answer.is_relative or (answer.act == Act.DECLINE and answer.tag == head.tag)
        if (reply := step if follows else whole) and (follows or answer.act != Act.DECLINE):
            node.send(member, head._replace(act=Act.REPLY), reply)
    if reference is not None and (moved := step or whole):
        moved.add_to_(reference if step else reference.zero_())
        node.state.streams[head.stream].tags[head.fragment] = head.derive_tag(node.peer.node)
    change = mean.sub_(snapshot) if copies else mean.zero_()
    for offer in poll.offers:
        if reply := step if offer.is_relative else whole:
            reply.add_difference_(change, offer, -1.0)
    return change
