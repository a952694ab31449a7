"""A member's side of an exchange of asynchronous streams: it answers the owner's request, and applies the reply.

`StreamResponder` calls these functions, in whichever thread holds the driver's lock. They never touch the model.

A fragment is in one exchange at a time. Serving a second stream too would split the fragment's weight between two
means, so the member would send the whole fragment for little effect. Declining costs about a hundred bytes.
"""

from math import inf

from torch import Tensor

from decentral.algorithms.streaming.messages import Act, Head, Numbers, add_differences_
from decentral.algorithms.streaming.state import Hold, Offer, StreamsState
from decentral.algorithms.streaming.streaming_node import StreamingNode
from decentral.compression.fused_pass import FusedPass

MOST_MISSED = 4
"""How many exchanges of a fragment in a row a member simply declines, if it is busy with a group that crosses theirs.

After that the request may wait, so that no stream starves. A request that waits keeps its fragment from the other
streams of all members. If their requests waited too, the rows and columns of a grid would jam.
"""


def queue_request(node: StreamingNode, owner: int, head: Head) -> None:
    """Queue a request for `answer_requests`, or decline it if the node is not in the request's stream now."""
    if head.stream in node.state.streams and head.stream not in node.closing:
        node.state.waiting.append(Hold(owner, head, node.now_s, node.state.pace.steps))
    else:
        other_tag = ~head.tag % (1 << 32)  # tells the owner that the node does not have its reference
        node.send(owner, head._replace(act=Act.DECLINE, tag=other_tag, turn_s=inf))


def answer_requests(node: StreamingNode) -> None:
    """Go through the queued requests in their order: make an offer, decline, or let the request wait on."""
    state = node.state
    requests = sorted(state.waiting, key=lambda request: request.rank)
    state.waiting = []
    for request in requests:
        head = request.request
        holder = find_holder(node, head.fragment)
        if holder is None and node.check_ready(head.stream, request.owner, head.fragment):
            _offer(node, request)
        elif holder is None and node.now_s < state.pace.outrun_s and not state.is_replaced:
            state.waiting.append(request)  # the next step will bring a snapshot
        elif holder is None or node.is_absent(holder.owner):
            _decline(node, request, turn_s=inf)
        elif _may_miss(node, head, holder):
            missed = state.streams[head.stream].missed
            missed[head.fragment] = missed.get(head.fragment, 0) + 1
            _decline(node, request, turn_s=inf)
        # All nodes rank exchanges alike. A request waits only for an exchange of a later rank, so none wait in a cycle.
        elif request.rank < holder.rank:
            state.waiting.append(request)
        else:
            _decline(node, request, head.turn_s)


def _may_miss(node: StreamingNode, request: Head, holder: Hold) -> bool:
    """Return whether an exchange is to go on without this node, whose fragment is in the exchange `holder`.

    That is so for the first `MOST_MISSED` in a row, if the two groups cross: neither is a pair, or contains the other.
    """
    if node.state.streams[request.stream].missed.get(request.fragment, 0) >= MOST_MISSED:
        return False
    asking = set(node.streams[request.stream].members)
    holding = set(node.streams[holder.request.stream].members)
    return len(asking) > 2 and len(holding) > 2 and not (asking <= holding or holding <= asking)


def find_holder(node: StreamingNode, fragment: int) -> Hold | None:
    """Return the exchange that has a fragment in flight at this node, or None if the fragment is free.

    If the fragment only waits for the reply of an owner that is late or dead, this frees it: the offer becomes overdue.
    """
    state = node.state
    hold = state.holds.get(fragment)
    # A fragment has one overdue offer at most: several late replies could add up to a divergence.
    if isinstance(hold, Offer) and fragment not in state.overdue and node.is_absent(hold.owner):
        state.overdue[fragment] = hold
        del state.holds[fragment]
        return None
    return hold


def _offer(node: StreamingNode, request: Hold) -> None:
    """Answer a request with the fragment's snapshot, or with the wish to copy if the fragment is out of date."""
    head = request.request
    state = node.state
    state.streams[head.stream].missed.pop(head.fragment, None)
    fused = node.shadow.begin_pass(head.fragment)
    offer, outer_step, copies = node.take_snapshot(fused, request)
    reference = None if copies else node.get_reference(head)
    numbers = node.encode(fused, offer, head, reference)
    fused.run()
    state.holds[head.fragment] = Offer(request.owner, head, node.now_s, state.pace.steps, numbers, outer_step, copies)
    if copies:
        node.send(request.owner, head._replace(act=Act.COPY))
    else:
        node.send(request.owner, head._replace(act=Act.OFFER), numbers)


def _decline(node: StreamingNode, request: Hold, turn_s: float) -> None:
    """Decline a request. The answer has the node's own tag: if that is the owner's, the node still gets the mean.

    Args:
        turn_s: the request's own value if it lost to an exchange of an earlier rank, so that the owner keeps the
            fragment's place in the order. Infinite if the fragment needs no earlier rank.
    """
    head = request.request
    tag = node.state.streams[head.stream].tags[head.fragment]
    node.send(request.owner, head._replace(act=Act.DECLINE, tag=tag, turn_s=turn_s))


def handle_reply(node: StreamingNode, owner: int, head: Head, packed: Tensor | None) -> None:
    """End an exchange at a member: the mean minus the node's offer becomes a pending change of the model.

    The mean also updates the stream's reference, even if the node has declined the exchange.
    """
    state = node.state
    fragment = head.fragment
    mean = None if packed is None else Numbers(head.bits, bool(head.is_relative), packed)
    offer = _pop_offer(state, owner, head)
    fused = node.shadow.begin_pass(fragment)
    if mean is not None and head.stream in state.streams:
        _move_reference(node, fused, owner, head, mean)
    if offer is None:
        fused.run()
        return
    end_offer(node, fused, offer, mean)
    state.streams[head.stream].turns_s[fragment] = node.now_s
    if head.act == Act.NO_LEADER:
        node.mark_averaged(offer)


def _pop_offer(state: StreamsState, owner: int, reply: Head) -> Offer | None:
    """Return the offer that a reply answers, and forget it; None if the node has declined, or has given it up."""
    for offers in (state.holds, state.overdue):
        offer = offers.get(reply.fragment)
        if isinstance(offer, Offer) and (offer.owner, offer.request.number) == (owner, reply.number):
            del offers[reply.fragment]
            return offer
    return None


def end_offer(node: StreamingNode, fused: FusedPass, offer: Offer, mean: Numbers | None) -> None:
    """Record the change that follows from an offer, and run `fused`. Without a mean, it is the outer step alone."""
    if offer.is_void:
        fused.run()
    elif mean is None:
        node.add_change(fused, offer, None, offer.leap)
    else:
        change = fused.create_temporary()
        add_differences_(fused, change, mean, [offer.numbers], 1.0)
        node.add_change(fused, offer, change, offer.leap)


def _move_reference(node: StreamingNode, fused: FusedPass, owner: int, head: Head, mean: Numbers) -> None:
    """Make the mean of an exchange the stream's reference of its fragment.

    Nothing changes if another exchange of this stream is using the reference, or if the mean is a difference to a
    reference that the node does not have.
    """
    stream = node.state.streams[head.stream]
    holder = node.state.holds.get(head.fragment)
    if stream.reference is None or (holder is not None and holder.request.stream == head.stream):
        return
    if mean.is_relative and stream.tags[head.fragment] != head.tag:
        return
    reference = stream.reference[node.parts[head.fragment]]
    if not mean.is_relative:
        fused.zero_(reference)
    fused.add_decoded_(reference, mean.bits, [mean.packed])
    stream.tags[head.fragment] = head.derive_tag(owner)
