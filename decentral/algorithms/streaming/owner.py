"""The owner's side of an exchange of asynchronous streams: it asks for a fragment, and replies with the mean.

An exchange that a node owns is called a poll. `begin_polls` sends the requests, `handle_answer` collects the answers,
and `end_poll` averages. `StreamResponder` calls them, in whichever thread holds the driver's lock.

A stream is a group of nodes, its members, that average the model one fragment (a slice) at a time. The owner of a
fragment is the member that computes its mean. Each other member answers a request with its numbers (an offer), with the
wish to copy the others' mean because it is out of date, or by declining; see `Act` and `member.py`.

Offers and means are relative, that is, differences to the stream's last mean (the reference), or else whole, in 16
bits. A tag names a fragment's reference, so that members can tell whether they have the same one as the owner.
"""

from itertools import compress
from math import inf, nan

from numpy import float32
from torch import Tensor

from decentral.algorithms.streaming.adaptation import LEAST_COMPARED, LEAST_PASS
from decentral.algorithms.streaming.due_fragments import list_owned
from decentral.algorithms.streaming.member import find_holder
from decentral.algorithms.streaming.messages import Act, Head, Numbers, add_differences_, group_by_bits
from decentral.algorithms.streaming.node_weights import weigh_offers
from decentral.algorithms.streaming.state import OwnerPoll
from decentral.algorithms.streaming.streaming_node import StreamingNode
from decentral.compression.fused_pass import FusedPass, Vector

_LOOKAHEAD = 8  # free fragments that an owner looks at, so that thousands of fragments take no longer than a few


def begin_polls(node: StreamingNode, index: int) -> None:
    """Begin exchanges in the stream `index` until the node's window is full, or no fragment is ready.

    The window is the number of exchanges that an owner may have under way. None begins once all members have taken
    their last step.
    """
    state = node.state
    me = node.peer.node
    stream = state.streams[index]
    pace = state.pace
    adaptation = stream.adaptation
    window = node.window if adaptation is None else adaptation.window
    bundle = 1 if adaptation is None else adaptation.bundle
    # Wait until the window has room for a whole bundle: exchanges that begin together can share their messages.
    if stream.polls > window - bundle or index in node.closing:
        return
    has_left = (index, me) in state.partners  # whether this node has left the group for a pair with one partner
    present = [j for j in node.streams[index].members if not node.is_absent(j)]
    if state.partners:  # members that have left the group average among themselves, and so do those that have stayed
        present = [j for j in present if ((index, j) in state.partners) == has_left]
    if present != stream.present:  # which fragments a node owns depends on who is present
        stream.present = present
        phase = node.options.find_phase(index)
        stream.queue = list_owned(me, node.streams[index].members, present, index, phase, stream.turns_s)
    if present == [me] and (state.momentum is None or has_left):  # alone, an exchange is only an outer step
        return
    if pace.is_done and all(j == me or pace.neighbors[j].is_done for j in present):
        return
    # Let the first pings return. Queued behind fragments, they would measure too long a round trip on a slow link,
    # and the window would become too large.
    if adaptation is not None and not stream.tried and pace.awaits_pongs(present, node.now_s):
        return
    # If the node's own step is late, it still runs exchanges, so that the other members can average with each other.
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
        if pace.news == news or node.now_s - tried_s < pace.step_s / 2:
            continue  # no node has stepped since the last request, or it was less than half a step ago
        if node.now_s - tried_s < pause_s and stream.turns_s[fragment] >= tried_s:
            continue  # the last request succeeded, and another average so soon would gain nothing
        if (holder := find_holder(node, fragment)) is None:
            return fragment
        # Wait for a fragment that another stream took out of turn. If it were always skipped, it could starve here.
        is_overtaken = holder.request.stream != index and holder.request.turn_s > stream.turns_s[fragment]
        if is_overtaken and not node.is_absent(holder.owner):
            break
    return None


def _begin(node: StreamingNode, index: int, fragment: int) -> None:
    """Begin an exchange of a fragment: reserve the fragment, and send the request to all present members."""
    state = node.state
    stream = node.state.streams[index]
    me = node.peer.node
    state.requests = state.requests % ((1 << 32) - 1) + 1  # fits 32 bits, and is never 0
    if state.pace.is_outdated(state.averaged_s[fragment]):
        # The owner is out of date and will copy the others' mean, which takes more than a few bits.
        # No member has this new tag, so all offer their whole numbers, in 16 bits.
        stream.tags[fragment] = (stream.tags[fragment] + 1) % (1 << 32)
    turn_s = float(float32(stream.turns_s[fragment]))  # as the members read it: all must agree on the order
    head = Head(
        Act.REQUEST.value,
        stream=index,
        fragment=fragment,
        number=state.requests,
        tag=stream.tags[fragment],
        turn_s=turn_s,
        width=node.streams[index].bits if stream.adaptation is None else stream.adaptation.offer_bits,
    )
    # Each owner begins with the member after itself. If all used one order, they would crowd one link at a time.
    awaited = sorted((j for j in stream.present if j != me), key=lambda j: (j < me, j))
    deadline_s = node.now_s + max(map(state.pace.compute_patience_s, awaited), default=0.0)
    poll = OwnerPoll(me, head, node.now_s, state.pace.steps, awaited, deadline_s)
    state.holds[fragment] = poll
    stream.tried[fragment] = (state.pace.news, node.now_s)
    stream.polls += 1
    for member in awaited:
        node.send(member, head)
    if not awaited:
        end_poll(node, poll)


def handle_answer(node: StreamingNode, member: int, head: Head, packed: Tensor | None) -> None:
    """Add a member's answer to its exchange, and end the exchange if no other answer is missing.

    If the exchange has already ended without this member, the member gets an empty reply, which frees its fragment.
    """
    pace = node.state.pace
    poll = node.state.holds.get(head.fragment)
    if not isinstance(poll, OwnerPoll) or poll.request.number != head.number or member not in poll.awaited:
        began_s = pace.neighbors[member].overdue.pop(head.number, None)
        if began_s is not None:
            pace.record_answer(member, began_s, node.now_s)
        if head.act != Act.DECLINE:
            node.send(member, head._replace(act=Act.REPLY))
        return
    pace.record_answer(member, poll.began_s, node.now_s)
    adaptation = node.state.streams[head.stream].adaptation
    if adaptation is not None and head.act == Act.OFFER:
        adaptation.answers_s[member] = min(adaptation.answers_s.get(member, inf), node.now_s - poll.began_s)
    poll.awaited.remove(member)
    poll.answers[member] = head
    if packed is not None:
        if poll.awaited:  # the link reuses the message's memory after this call
            packed = node.pool.allocate(len(packed), packed.dtype).copy_(packed)
        poll.offers.append(Numbers(head.bits, bool(head.is_relative), packed))
    if poll.awaited:
        poll.deadline_s = min(poll.deadline_s, poll.began_s + max(map(pace.compute_patience_s, poll.awaited)))
    else:
        end_poll(node, poll)


def end_poll(node: StreamingNode, poll: OwnerPoll) -> None:
    """End an exchange with the answers that have come, and send the replies. Members yet to answer count as late.

    This is called when no living member's answer is missing, or when the deadline has passed. It does not touch the
    model: the owner's change goes to `state.pending`, which the model gets at the end of the step.
    """
    state = node.state
    head = poll.request
    stream = state.streams[head.stream]
    acts = [answer.act for answer in poll.answers.values()]
    del state.holds[head.fragment]
    stream.polls -= 1
    for member in poll.awaited:
        state.pace.neighbors[member].overdue[head.number] = poll.began_s
    # A member that was busy with another stream may decline with a finite `turn_s`. The fragment then keeps its old
    # time, so that its next request ranks early.
    if all(answer.act != Act.DECLINE or answer.turn_s == inf for answer in poll.answers.values()):
        stream.turns_s[head.fragment] = node.now_s
    fused = node.shadow.begin_pass(head.fragment)
    offer, outer_step, copies = node.take_snapshot(fused, poll)
    # `copies` says that the owner itself is out of date. A mean needs a member that takes part, and numbers that are up
    # to date: a member's offer, or the owner's own.
    if Act.OFFER in acts or (Act.COPY in acts and not copies):
        change = _average(node, fused, poll, offer, copies)
        node.add_change(fused, poll, change, outer_step)
        if copies and any(numbers.is_relative for numbers in poll.offers):
            # Offers of few bits cannot make up for a standstill, so the fragment stays out of date.
            state.averaged_s[head.fragment] = -inf
    else:
        node.add_change(fused, poll, None, outer_step)
        for member, answer in poll.answers.items():
            if answer.act == Act.COPY:
                node.send(member, head._replace(act=Act.NO_LEADER))
                node.mark_averaged(poll)
        if acts:  # members answered but none offered, so the fragment stays first in the queue
            return
    if stream.adaptation is not None:
        stream.adaptation.exchanges += 1
    if head.fragment in stream.queue:
        stream.queue.remove(head.fragment)
        stream.queue.append(head.fragment)


def _average(node: StreamingNode, fused: FusedPass, poll: OwnerPoll, own_offer: Vector, copies: bool) -> Vector:
    """Queue the mean for the members, make it the reference, and return the owner's change.

    `fused` only collects the operations. The replies and the change have their numbers once the caller has run it.

    The owner's change is minus the weighted sum of the offering members' changes, so the weighted sum of their models
    stays the same in spite of rounding. An owner that copies also adds `mean - own_offer`, and then that sum changes.

    Args:
        own_offer: the owner's snapshot plus its outer step, a temporary that may be overwritten.
        copies: whether the owner is out of date. It then leaves its offer out, and takes the others' mean.
    """
    head = poll.request
    stream = node.state.streams[head.stream]
    reference = node.get_reference(head)
    relative_offers = [offer for offer in poll.offers if offer.is_relative]
    weights = weigh_offers(node, poll)
    by_weight: dict[float, list[Numbers]] = {}
    for weight, offer in zip(weights, poll.offers, strict=True):
        by_weight.setdefault(weight, []).append(offer)
    if (adaptation := stream.adaptation) is not None:
        head = head._replace(width=adaptation.bits)
        if adaptation.measures_agreement and len(relative_offers) >= LEAST_COMPARED:
            adaptation.record_agreement(_measure_agreement(node, head.fragment, relative_offers))

    mean = fused.create_temporary() if copies else own_offer
    for weight, offers in by_weight.items():
        for bits, messages in group_by_bits(offers).items():
            fused.add_decoded_(mean, bits, messages, weight)
    if reference is not None:
        fused.add_(mean, reference, sum(compress(weights, (offer.is_relative for offer in poll.offers))))
    total_weight = sum(weights) if copies else sum(weights) + 1
    fused.scale(mean, mean, 1 / total_weight)

    # Members that have the reference get the mean as a difference to it, and the others get the whole mean.
    needs_whole = any(answer.act != Act.DECLINE and not answer.is_relative for answer in poll.answers.values())
    relative_reply = None
    if relative_offers:
        # The whole mean becomes its receivers' reference, so the difference must then be as exact: 16 bits.
        relative_reply = node.encode(fused, mean, head, reference, is_wide=needs_whole or copies)
    whole_reply = node.encode(fused, mean, head, None) if needs_whole else None
    _send_replies(node, poll, relative_reply, whole_reply)

    new_reference = relative_reply or whole_reply
    if reference is not None and new_reference is not None:
        if relative_reply is None:
            fused.zero_(reference)
        fused.add_decoded_(reference, new_reference.bits, [new_reference.packed])
        stream.tags[head.fragment] = head.derive_tag(node.peer.node)

    change = fused.create_temporary()
    if copies:
        fused.add_(change, mean)
        fused.add_(change, own_offer, -1.0)
    for reply in filter(None, (relative_reply, whole_reply)):
        for weight, offers in by_weight.items():
            answered = [offer for offer in offers if offer.is_relative == reply.is_relative]
            add_differences_(fused, change, reply, answered, -weight)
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


def _send_replies(node: StreamingNode, poll: OwnerPoll, relative: Numbers | None, whole: Numbers | None) -> None:
    """Send the `relative` mean to the members that have the reference, and the `whole` one to others that took part.

    A member that has declined gets the relative mean too, so that its reference stays equal to the others'.
    """
    head = poll.request
    for member, answer in poll.answers.items():
        has_declined = answer.act == Act.DECLINE
        has_reference = answer.is_relative or (has_declined and answer.tag == head.tag)
        reply = relative if has_reference else whole
        if reply is not None and (has_reference or not has_declined):
            node.send(member, head._replace(act=Act.REPLY), reply)
