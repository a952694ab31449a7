"""A member's part of an exchange: it answers the owner's request with a snapshot, and takes the reply."""

from math import inf

from torch import Tensor

from decentral.algorithms.mixers.streams.messages import Act, Head, Numbers
from decentral.algorithms.mixers.streams.state import Hold, Offer
from decentral.algorithms.mixers.streams.streaming_node import StreamingNode


def take_request(node: StreamingNode, owner: int, head: Head) -> None:
    """Keep a request for its answer; decline one of a stream that the node does not take part in now."""
    if head.stream in node.state.streams and head.stream not in node.closing:
        node.state.waiting.append(Hold(owner, head, node.now_s, node.state.pace.steps))
    else:
        node.send(owner, head._replace(act=Act.DECLINE, tag=~head.tag % (1 << 32), turn_s=inf))


def answer_requests(node: StreamingNode) -> float:
    """Answer the requests that need not wait; return the time at which to try again, if nothing happens before."""
    state, again_s = node.state, inf
    requests, state.waiting = sorted(state.waiting, key=lambda request: request.rank), []
    for request in requests:
        fragment = request.request.fragment
        holder = find_holder(node, fragment)
        if holder is None and node.has_room(request.request.stream, request.owner):
            _offer(node, request)
        elif holder is None and node.now_s < state.pace.outrun_s:
            state.waiting.append(request)
            again_s = state.pace.outrun_s
        elif holder is None or node.is_absent(holder.owner):
            _decline(node, request, turn_s=inf)
        # An exchange waits only for one that comes after it in one order of all, so there is no cycle.
        elif request.rank < holder.rank:
            state.waiting.append(request)
        else:
            _decline(node, request, request.request.turn_s)
    return again_s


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
    head, state = request.request, node.state
    snapshot, leap, copies = node.take_snapshot(head.fragment)
    numbers = node.encode(snapshot, head, None if copies else node.get_reference(head))
    state.holds[head.fragment] = Offer(request.owner, head, node.now_s, state.pace.steps, numbers, leap, copies)
    node.send(request.owner, head._replace(act=Act.COPY if copies else Act.OFFER), None if copies else numbers)


def _decline(node: StreamingNode, request: Hold, turn_s: float) -> None:
    """The tag says whether the node can follow the reference; a finite turn, that an earlier place would help."""
    head = request.request
    tag = node.state.streams[head.stream].tags[head.fragment]
    node.send(request.owner, head._replace(act=Act.DECLINE, tag=tag, turn_s=turn_s))


def take_reply(node: StreamingNode, owner: int, head: Head, packed: Tensor | None) -> None:
    """End an exchange: the model gets the mean minus what the node has offered."""
    state, fragment = node.state, head.fragment
    mean = None if packed is None else Numbers(head.bits, bool(head.is_relative), packed.to(node.x.device))
    for offers in (state.holds, state.overdue):
        offer = offers.get(fragment)
        if isinstance(offer, Offer) and (offer.owner, offer.request.number) == (owner, head.number):
            del offers[fragment]
            end_offer(node, offer, mean)
            state.streams[head.stream].turns_s[fragment] = node.now_s
            if head.act == Act.NO_LEADER:
                node.mark_averaged(offer)
    if mean is not None and head.stream in state.streams:
        _move_reference(node, owner, head, mean)


def end_offer(node: StreamingNode, offer: Offer, mean: Numbers | None) -> None:
    """Keep the change that follows from an offer; without a mean, that is only the outer step."""
    if offer.is_void:
        return
    change = mean and mean.add_difference_(node.create_zeros(offer.request.fragment), offer.numbers)
    node.add_change(offer, change, offer.leap)


def _move_reference(node: StreamingNode, owner: int, head: Head, mean: Numbers) -> None:
    stream, holder = node.state.streams[head.stream], node.state.holds.get(head.fragment)
    if stream.reference is None or (holder is not None and holder.request.stream == head.stream):
        return
    if not mean.is_relative:
        mean.add_to_(stream.reference[node.parts[head.fragment]].zero_())
    elif (reference := node.get_reference(head)) is not None:
        mean.add_to_(reference)
    else:
        return
    stream.tags[head.fragment] = head.derive_tag(owner)
