"""Streams of two nodes that come and go, while the others run on. Both ends derive them from what they know.

    a bridge       on each link around lost neighbors, under `transport.heal`
    a spare link   of a plan, while a node is dead with which both ends share a stream
    a partner      of a member that has left its group, since owners found it slow for long

Members that have left a group average among themselves. One comes back when its pair is fast, later each time. Until
both ends know of a pair, its requests are declined.
"""

from math import inf

from decentral.algorithms.mixers.streams.groups import Stream
from decentral.algorithms.mixers.streams.messages import Act, Head
from decentral.algorithms.mixers.streams.state import OwnerPoll
from decentral.algorithms.mixers.streams.streaming_node import StreamingNode
from decentral.compression.stream_code_table import FULL_BITS

SLOWER, SLOW_PERIODS = 12.0, 2
"""A member is slow if its quickest answer takes so many times as long as others', in so many periods in a row."""
APART_STEPS = 50
"""That a member stays away at least; twice as many each time."""


def follow_pairs(node: StreamingNode) -> list[int]:
    """Open and close pairs; return the nodes whose bridge has ended."""
    state = node.state
    me = node.peer.node
    planned = len(node.options.streams)
    if not (node.peer.bridges or node.spares or state.partners or len(state.streams) > len(node.streams)):
        return []
    neighbors = state.pace.neighbors
    wanted = {other for other, between in node.spares.items() if any(neighbors[j].is_dead for j in between)}
    wanted |= {j + partner - me for (_, j), partner in state.partners.items() if me in (j, partner)}
    node.closing = set()
    ended = []
    for other in (wanted | {*node.peer.bridges}) - {me}:
        if (index := _number_pair(node, other)) not in state.streams:
            pair = build_pair(node, index)
            node.open_stream(index, pair, has_common_start=False)
            phase = node.options.find_phase(index)
            node.shadow.due.add_stream(index, pair.members, phase, state.streams[index].turns_s)
        if other not in neighbors:
            state.pace.meet(other, node.now_s)
    for index in [index for index in state.streams if index >= planned]:
        node.streams[index] = stream = build_pair(node, index)
        if (other := sum(stream.members) - me) not in wanted and other not in node.peer.bridges:
            node.closing.add(index)
            ended += [] if other in node.linked else [other]
    return ended


def close_pairs(node: StreamingNode) -> None:
    """Drop the pairs that are no longer wanted, once nothing of them is in flight."""
    state = node.state
    holds = (*state.holds.values(), *state.overdue.values(), *state.waiting)
    for index in node.closing - {hold.request.stream for hold in holds}:
        node.closing.remove(index)
        del state.streams[index], node.streams[index], node.shadow.due.rounds[index]


def _number_pair(node: StreamingNode, other: int) -> int:
    low, high = sorted((node.peer.node, other))
    return len(node.options.streams) + low * node.peer.nodes + high


def build_pair(node: StreamingNode, index: int) -> Stream:
    members = divmod(index - len(node.options.streams), node.peer.nodes)
    return Stream.build(members, "auto" if node.options.adapts else FULL_BITS)


def _list_equals(node: StreamingNode, index: int) -> list[int]:
    """Return the other members with which the node shares no earlier stream, whose links the plan took as alike."""
    earlier = {j for other, stream in node.streams.items() if other < index for j in stream.members}
    return [j for j in node.streams[index].members if j not in earlier and j != node.peer.node]


def judge_members(node: StreamingNode, index: int) -> None:
    """After a period, tell the members that hold up a stream which the fewest bits leave too slow."""
    own = node.state.streams[index].adaptation
    assert own is not None
    answers_s = {j: own.answers_s[j] for j in _list_equals(node, index) if j in own.answers_s}
    usual_s = sorted(answers_s.values())[len(answers_s) // 4] if answers_s else inf
    # Over any link, an answer may wait a step for its snapshot.
    least_s = max(SLOWER * usual_s, 2 * node.state.pace.step_s) if own.slowness > 1.5 else inf
    own.slow_periods = {j: own.slow_periods.get(j, 0) + 1 for j, spent_s in answers_s.items() if spent_s > least_s}
    for member, periods in own.slow_periods.items():
        if periods >= SLOW_PERIODS:
            node.send(member, Head(Act.SLOW, stream=index))


def take_judgment(node: StreamingNode, owner: int, index: int) -> None:
    """Leave a group. If only the link to that owner is slow, each finds the other so, and the higher number leaves."""
    state = node.state
    me = node.peer.node
    own = state.streams[index].adaptation
    if own is None or (index, me) in state.partners or (owner in own.slow_periods and me < owner):
        return
    state.streams[index].moves += 1
    state.streams[index].moved_s = node.now_s
    _move(node, index, _choose_partner(node, index))


def review_partners(node: StreamingNode) -> None:
    """In each group that the node has left, replace a partner that is gone, or come back."""
    state = node.state
    me = node.peer.node
    for (index, _), partner in [item for item in state.partners.items() if item[0][1] == me]:
        stream = state.streams[index]
        pair = state.streams.get(_number_pair(node, partner))
        is_due = node.now_s - stream.moved_s > APART_STEPS * 2**stream.moves * state.pace.step_s
        if is_due and pair is not None and pair.adaptation is not None and 0 < pair.adaptation.slowness < 0.5:
            _move(node, index, None)
        elif state.pace.neighbors[partner].is_dead or (index, partner) in state.partners:
            _move(node, index, _choose_partner(node, index))


def _choose_partner(node: StreamingNode, index: int) -> int | None:
    """Return a member that stays, over a quick link; of those the next by number, so that not all take one."""
    state = node.state
    me = node.peer.node
    staying = [j for j in _list_equals(node, index) if (index, j) not in state.partners and not node.is_absent(j)]
    answers_s = {j: state.pace.neighbors[j].answer_s for j in staying}
    quick = [j for j in staying if answers_s[j] <= 2 * min(answers_s.values())]
    return min(quick, key=lambda j: (j < me, j), default=None)


def _move(node: StreamingNode, index: int, partner: int | None) -> None:
    me = node.peer.node
    if partner == node.state.partners.get((index, me)):
        return
    take_move(node, me, index, me if partner is None else partner)
    for member in node.streams[index].members:
        if member != me and not node.state.pace.neighbors[member].is_dead:
            tell_move(node, member, index)


def tell_move(node: StreamingNode, member: int, index: int) -> None:
    """Tell a member this node's partner; its own number says that it is in the group."""
    me = node.peer.node
    node.send(member, Head(Act.MOVE, stream=index, number=node.state.partners.get((index, me), me)))


def tell_moves(node: StreamingNode, member: int) -> None:
    """Tell a member all of their common groups that this node has left."""
    for index, mover in node.state.partners:
        if mover == node.peer.node and member in node.streams[index].members:
            tell_move(node, member, index)


def take_move(node: StreamingNode, member: int, index: int, partner: int) -> None:
    """Record that a member has left a group, or is back."""
    if partner == member:
        node.state.partners.pop((index, member), None)
    else:
        node.state.partners[index, member] = partner
        for poll in node.state.holds.values():  # its offers may have long to travel
            if isinstance(poll, OwnerPoll) and poll.request.stream == index and member in poll.awaited:
                poll.deadline_s = node.now_s
    if (own := node.state.streams[index].adaptation) is not None:
        own.began = (-inf, 0.0)
        own.slow_periods = {}
