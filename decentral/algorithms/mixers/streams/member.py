"""A member's part of an exchange: it answers the owner's request with a snapshot, and takes the reply."""

from math import inf

from torch import Tensor

from decentral.algorithms.mixers.streams.messages import Act, Head, Numbers, add_differences_
from decentral.algorithms.mixers.streams.state import Hold, Offer, StreamsState
from decentral.algorithms.mixers.streams.streaming_node import StreamingNode
from decentral.compression.fusion.fused_pass import FusedPass


def take_request(node: StreamingNode, owner: int, head: Head) -> None:
    """Keep a request for its answer; decline one of a stream that the node does not take part in now."""
    if head.stream in node.state.streams and head.stream not in node.closing:
        node.state.waiting.append(Hold(owner, head, node.now_s, node.state.pace.steps))
    else:
        node.send(owner, head._replace(act=Act.DECLINE, tag=~head.tag % (1 << 32), turn_s=inf))


def answer_requests(node: StreamingNode) -> None:
    """Answer the requests that need not wait."""
    state = node.state
    requests = sorted(state.waiting, key=lambda request: request.rank)
    state.waiting = []
    for request in requests:
        head = request.request
        holder = find_holder(node, head.fragment)
        if holder is None and node.check_ready(head.stream, request.owner, head.fragment):
            _offer(node, request)
        elif holder is None and node.now_s < state.pace.outrun_s and not state.is_replaced:
            state.waiting.append(request)
        elif holder is None or node.is_absent(holder.owner):
            _decline(node, request, turn_s=inf)
        # An exchange waits only for one that comes after it in one order of all, so there is no cycle.
        elif request.rank < holder.rank:
            state.waiting.append(request)
        else:
            _decline(node, request, head.turn_s)


def find_holder(node: StreamingNode, fragment: int) -> Hold | None:
    """Return the exchange that has a fragment in flight; or free the fragment, if it waits for a late owner."""
    state = node.state
    hold = state.holds.get(fragment)
    # Only once: several late replies could add up to a divergence.
    if isinstance(hold, Offer) and fragment not in state.overdue and node.is_absent(hold.owner):
        state.overdue[fragment] = hold
        del state.holds[fragment]
        return None
    return hold


def _offer(node: StreamingNode, request: Hold) -> None:
    head = request.request
    state = node.state
    fused = node.shadow.begin_pass(head.fragment)
    offer, leap, copies = node.take_snapshot(fused, request)
    numbers = node.encode(fused, offer, head, None if copies else node.get_reference(head))
    fused.run()
    state.holds[head.fragment] = Offer(request.owner, head, node.now_s, state.pace.steps, numbers, leap, copies)
    node.send(request.owner, head._replace(act=Act.COPY if copies else Act.OFFER), None if copies else numbers)


def _decline(node: StreamingNode, request: Hold, turn_s: float) -> None:
    """The tag says whether the node can follow the reference; a finite turn, that an earlier place would help."""
    head = request.request
    tag = node.state.streams[head.stream].tags[head.fragment]
    node.send(request.owner, head._replace(act=Act.DECLINE, tag=tag, turn_s=turn_s))


def take_reply(node: StreamingNode, owner: int, head: Head, packed: Tensor | None) -> None:
    """End an exchange: the model gets the mean minus what the node has offered."""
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
    """End a pass with the change that follows from an offer; without a mean, that is only the outer step."""
    if offer.is_void:
        fused.run()
    elif mean is None:
        node.add_change(fused, offer, None, offer.leap)
    else:
        change = fused.create_temporary()
        add_differences_(fused, change, mean, [offer.numbers], 1.0)
        node.add_change(fused, offer, change, offer.leap)


def _move_reference(node: StreamingNode, fused: FusedPass, owner: int, head: Head, mean: Numbers) -> None:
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
