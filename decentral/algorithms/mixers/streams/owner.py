"""The owner's part of an exchange: it asks the members for a fragment, and replies with the mean."""

from math import inf

from torch import Tensor

from decentral.algorithms.mixers.streams.member import release_overdue
from decentral.algorithms.mixers.streams.messages import Act, Head, Numbers
from decentral.algorithms.mixers.streams.state import Poll, StreamState
from decentral.algorithms.mixers.streams.streaming_node import StreamingNode

_GOLDEN = 0.618  # its multiples spread the first fragments of the streams over the model


def begin_polls(node: StreamingNode, index: int) -> None:
    """Fill the node's window in a stream, as long as some member steps."""
    state, me = node.state, node.peer.node
    stream, pace = state.streams[index], state.pace
    if stream.polls >= node.window:
        return
    if (present := [j for j in node.streams[index].members if not node.is_absent(j)]) != stream.present:
        _take_fragments(node, index, present)
    if pace.is_done and all(j == me or pace.neighbors[j].is_done for j in present):
        return
    for fragment in [*stream.queue]:
        if _can_begin(node, stream, fragment):
            _begin(node, index, fragment)
            if stream.polls >= node.window:
                return


def _take_fragments(node: StreamingNode, index: int, present: list[int]) -> None:
    """Find the fragments that the node owns: its share, and a share of those of absent members."""
    members, stream, count = node.streams[index].members, node.state.streams[index], len(node.parts)

    def find_owner(fragment: int) -> int:
        lap, place = divmod(fragment + index, len(members))
        return members[place] if members[place] in present else present[(lap + place) % len(present)]

    first = int(index * _GOLDEN * count)
    owned = (fragment for fragment in range(count) if find_owner(fragment) == node.peer.node)
    stream.present, stream.queue = present, sorted(owned, key=lambda f: (stream.turns[f], (f - first) % count))


def _can_begin(node: StreamingNode, stream: StreamState, fragment: int) -> bool:
    pace = node.state.pace
    news, tried_s = stream.tried.get(fragment, (0, -inf))
    if pace.news == news or node.now_s - tried_s < pace.step_s / 2:  # about once a step at most
        return False
    release_overdue(node, fragment)
    # A node whose step takes long goes on for the sake of the others.
    serves_others = len(stream.present) > 2 and node.now_s >= pace.outrun_s
    return fragment not in node.state.holds and (serves_others or node.has_room(fragment))


def _begin(node: StreamingNode, index: int, fragment: int) -> None:
    state, stream, me = node.state, node.state.streams[index], node.peer.node
    state.requests = (state.requests + 1) % (1 << 32)
    head = Head(
        Act.REQUEST, 0, False, False, index, fragment, state.requests, stream.tags[fragment], stream.turns[fragment]
    )
    # Each owner begins with the member after itself. In one order for all, they would queue at one line after another.
    awaited = sorted((j for j in stream.present if j != me), key=lambda j: (j < me, j))
    deadline_s = node.now_s + max(map(state.pace.compute_patience_s, awaited), default=0.0)
    poll = Poll(me, head, node.now_s, state.pace.steps, awaited, deadline_s, node.create_zeros(fragment))
    state.holds[fragment], stream.tried[fragment] = poll, (state.pace.news, node.now_s)
    stream.polls += 1
    for member in awaited:
        node.send(member, head)
    if not awaited:
        end_poll(node, poll)


def take_answer(node: StreamingNode, member: int, head: Head, packed: Tensor | None) -> None:
    """Add a member's answer to its exchange, and end that with the last one."""
    pace, poll = node.state.pace, node.state.holds.get(head.fragment)
    if not isinstance(poll, Poll) or poll.request.number != head.number or member not in poll.awaited:
        if (began_s := pace.neighbors[member].overdue.pop(head.number, None)) is not None:
            pace.record_answer(member, node.now_s - began_s)
        if head.act != Act.DECLINE:
            node.send(member, head._replace(act=Act.REPLY))
        return
    pace.record_answer(member, node.now_s - poll.began_s)
    poll.awaited.remove(member)
    poll.answers[member] = head
    if packed is not None:
        Numbers(head.bits, bool(head.is_relative), packed.to(node.x.device)).add_to_(poll.total)
    if not poll.awaited:
        end_poll(node, poll)


def end_poll(node: StreamingNode, poll: Poll) -> None:
    """End an exchange with the answers that have come; members that have not answered are late."""
    state, head = node.state, poll.request
    stream, acts = state.streams[head.stream], [answer.act for answer in poll.answers.values()]
    del state.holds[head.fragment]
    stream.polls -= 1
    for member in poll.awaited:
        state.pace.neighbors[member].overdue[head.number] = poll.began_s
    snapshot, leap, copies = node.take_snapshot(head.fragment)
    if Act.OFFER in acts or (Act.COPY in acts and not copies):
        node.add_change(poll, _average(node, poll, snapshot, copies), leap)
    else:
        node.add_change(poll, None, leap)
        for member in (member for member, answer in poll.answers.items() if answer.act == Act.COPY):
            node.send(member, head._replace(act=Act.NO_LEADER))
            state.averaged_s[head.fragment] = node.now_s
        if acts:  # all have declined, so the fragment keeps its place
            return
    if head.fragment in stream.queue:
        stream.queue.remove(head.fragment)
        stream.queue.append(head.fragment)


def _average(node: StreamingNode, poll: Poll, snapshot: Tensor, copies: bool) -> Tensor:
    """Send the mean to the members; return the owner's change `(n,)`, with which the changes of all sum to 0."""
    head, total, reference = poll.request, poll.total, node.get_reference(poll.request)
    offers = [answer for answer in poll.answers.values() if answer.act == Act.OFFER]
    relative = sum(answer.is_relative for answer in offers)
    absolute, count = len(offers) - relative, len(offers) + (not copies)
    mean = total.clone() if copies else total + snapshot
    if reference is not None:
        mean.add_(reference, alpha=relative)
    mean.div_(count)
    has_copier = any(answer.act == Act.COPY for answer in poll.answers.values())
    # An offer of 16 bits comes from a member with another reference, so the owner's may be far from the mean.
    step = node.encode(mean, head.stream, reference, is_wide=absolute > 0 or copies) if relative else None
    whole = node.encode(mean, head.stream, None) if absolute or has_copier else None
    for member, answer in poll.answers.items():
        follows = answer.is_relative or (answer.act == Act.DECLINE and answer.tag == head.tag)
        if (reply := step if follows else whole) and (follows or answer.act != Act.DECLINE):
            node.send(member, head._replace(act=Act.REPLY), reply)
    for reply, receivers in ((step, relative), (whole, absolute)):
        if reply and receivers:
            reply.add_to_(total, -receivers)
    if reference is not None and (moved := step or whole):
        moved.add_to_(reference if step else reference.zero_())
        node.state.streams[head.stream].tags[head.fragment] = head.derive_tag(node.peer.node)
    return total.add_(mean).sub_(snapshot) if copies else total
