"""The owner's part of an exchange: it asks the members for a fragment, and replies with the mean."""

from math import inf, nan

from numpy import float32
from torch import Tensor

from decentral.algorithms.mixers.streams.adaptation import LEAST_COMPARED, LEAST_PASS
from decentral.algorithms.mixers.streams.due_fragments import list_owned
from decentral.algorithms.mixers.streams.member import find_holder
from decentral.algorithms.mixers.streams.messages import Act, Head, Numbers, add_differences_, group_by_bits
from decentral.algorithms.mixers.streams.state import OwnerPoll
from decentral.algorithms.mixers.streams.streaming_node import StreamingNode
from decentral.compression.fusion.fused_pass import FusedPass, Vector

_LOOKAHEAD = 8  # free fragments that an owner considers, so that a message costs the same with thousands


def begin_polls(node: StreamingNode, index: int) -> None:
    """Fill the node's window in a stream, as long as some member steps."""
    state = node.state
    me = node.peer.node
    stream = state.streams[index]
    pace = state.pace
    window, bundle = (node.window, 1) if (own := stream.adaptation) is None else (own.window, own.bundle)
    if stream.polls > window - bundle or index in node.closing:
        return
    has_left = (index, me) in state.partners
    present = [j for j in node.streams[index].members if not node.is_absent(j)]
    present = [j for j in present if ((index, j) in state.partners) == has_left] if state.partners else present
    if present != stream.present:
        stream.present = present
        phase = node.options.find_phase(index)
        stream.queue = list_owned(me, node.streams[index].members, present, index, phase, stream.turns_s)
    if present == [me] and (state.momentum is None or has_left):  # alone, an exchange is only an outer step
        return
    if pace.is_done and all(j == me or pace.neighbors[j].is_done for j in present):
        return
    # Behind fragments, the first pings would take a slow link for a long one, and the window would be too large.
    if own is not None and not stream.tried and pace.awaits_pongs(present, node.now_s):
        return
    # A node whose step takes long goes on for the sake of the others.
    serves_others = len(present) > 2 and node.now_s >= pace.outrun_s
    while stream.polls < window:
        fragment = _choose_fragment(node, index)
        if fragment is None or not (serves_others or node.check_ready(index, me, fragment)):
            return
        _begin(node, index, fragment)


def _choose_fragment(node: StreamingNode, index: int) -> int | None:
    """Return the first fragment of the queue that is free, unless the stream has to wait for one before it."""
    stream = node.state.streams[index]
    pace = node.state.pace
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
    state = node.state
    stream = node.state.streams[index]
    me = node.peer.node
    state.requests = state.requests % ((1 << 32) - 1) + 1
    if state.pace.is_outdated(state.averaged_s[fragment]):  # without a common reference, members offer 16 bits
        stream.tags[fragment] = (stream.tags[fragment] + 1) % (1 << 32)
    turn_s = float(float32(stream.turns_s[fragment]))  # as the members read it: all must agree on the order
    head = Head(Act.REQUEST.value, 0, False, False, index, fragment, state.requests, stream.tags[fragment], turn_s)
    head = head._replace(width=node.streams[index].bits if stream.adaptation is None else stream.adaptation.offer_bits)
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
    pace = node.state.pace
    poll = node.state.holds.get(head.fragment)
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
        if poll.awaited:  # the message is valid only until the return
            packed = node.pool.allocate(len(packed), packed.dtype).copy_(packed)
        poll.offers.append(Numbers(head.bits, bool(head.is_relative), packed))
    if poll.awaited:
        poll.deadline_s = min(poll.deadline_s, poll.began_s + max(map(pace.compute_patience_s, poll.awaited)))
    else:
        end_poll(node, poll)


def end_poll(node: StreamingNode, poll: OwnerPoll) -> None:
    """End an exchange with the answers that have come; members that have not answered are late."""
    state = node.state
    head = poll.request
    stream = state.streams[head.stream]
    acts = [answer.act for answer in poll.answers.values()]
    del state.holds[head.fragment]
    stream.polls -= 1
    for member in poll.awaited:
        state.pace.neighbors[member].overdue[head.number] = poll.began_s
    # If a member was busy with another stream, the fragment keeps its place in the order, and so comes first in time.
    if all(answer.act != Act.DECLINE or answer.turn_s == inf for answer in poll.answers.values()):
        stream.turns_s[head.fragment] = node.now_s
    fused = node.shadow.begin_pass(head.fragment)
    offer, leap, copies = node.take_snapshot(fused, poll)
    if Act.OFFER in acts or (Act.COPY in acts and not copies):
        node.add_change(fused, poll, _average(node, fused, poll, offer, copies), leap)
        if copies and any(each.is_relative for each in poll.offers):  # few bits cannot bridge a standstill
            state.averaged_s[head.fragment] = -inf
    else:
        node.add_change(fused, poll, None, leap)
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


def _average(node: StreamingNode, fused: FusedPass, poll: OwnerPoll, own: Vector, copies: bool) -> Vector:
    """Send the mean to the members; return the owner's change, with which the changes of all sum to 0.

    Args:
        own: what the owner offers, a temporary.
        copies: whether it takes the others' mean, and leaves its own snapshot out.
    """
    head = poll.request
    reference = node.get_reference(head)
    relative = [offer for offer in poll.offers if offer.is_relative]
    if (adaptation := node.state.streams[head.stream].adaptation) is not None:
        head = head._replace(width=adaptation.bits)
        if adaptation.measures_agreement and len(relative) >= LEAST_COMPARED:
            adaptation.record_agreement(_measure_agreement(node, head.fragment, relative))
    absolute = [offer for offer in poll.offers if not offer.is_relative]
    mean = fused.create_temporary() if copies else own
    for bits, messages in group_by_bits(poll.offers).items():
        fused.add_decoded_(mean, bits, messages)
    if reference is not None:
        fused.add_(mean, reference, len(relative))
    fused.scale(mean, mean, 1 / (len(poll.offers) + (not copies)))
    needs_whole = any(answer.act != Act.DECLINE and not answer.is_relative for answer in poll.answers.values())
    # Those who get the whole mean take it as their reference, so the others' must move as far.
    step = node.encode(fused, mean, head, reference, is_wide=needs_whole or copies) if relative else None
    whole = node.encode(fused, mean, head, None) if needs_whole else None
    _send_replies(node, poll, step, whole)
    if reference is not None and (moved := step or whole):
        if step is None:
            fused.zero_(reference)
        fused.add_decoded_(reference, moved.bits, [moved.packed])
        node.state.streams[head.stream].tags[head.fragment] = head.derive_tag(node.peer.node)
    change = fused.create_temporary()
    if copies:
        fused.add_(change, mean)
        fused.add_(change, own, -1.0)
    for reply, offers in ((step, relative), (whole, absolute)):
        if reply is not None:
            add_differences_(fused, change, reply, offers, -1.0)
    return change


def _measure_agreement(node: StreamingNode, fragment: int, offers: list[Numbers]) -> float:
    """Return the squared norm of the offers' sum over the sum of their squared norms; NaN if all are 0."""

    def measure_square(terms: list[Numbers]) -> float:
        fused = node.shadow.begin_pass(fragment)
        total = fused.create_temporary()
        for bits, messages in group_by_bits(terms).items():
            fused.add_decoded_(total, bits, messages)
        fused.measure_norm(total)
        return fused.run() ** 2

    squares = sum(measure_square([offer]) for offer in offers)
    return measure_square(offers) / squares if squares else nan


def _send_replies(node: StreamingNode, poll: OwnerPoll, step: Numbers | None, whole: Numbers | None) -> None:
    """Send the mean as a step of the reference to the members that have that, and whole to others that took part."""
    head = poll.request
    for member, answer in poll.answers.items():
        follows = answer.is_relative or (answer.act == Act.DECLINE and answer.tag == head.tag)
        reply = step if follows else whole
        if reply and (follows or answer.act != Act.DECLINE):
            node.send(member, head._replace(act=Act.REPLY), reply)
