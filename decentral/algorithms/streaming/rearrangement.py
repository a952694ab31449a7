"""Opens and closes pairs, which are streams of two nodes, while the other asynchronous streams run on.

Each end decides by what it knows. Until both know of a pair, its requests are declined. A pair exists on:

    a bridge         a link that `transport.heal` has made around lost neighbors
    a spare link     a link that a plan keeps in reserve, while a node is dead with which both ends share a stream
    a group's link   from a member that has left the group, since an owner found it slow, to the partner of its choice

Members that have left a group also average with each other. A member returns to its group once its pair is fast, but
stays away longer each time. Pairs have indices after those of the configured streams.

Groups are not planned anew during a run, since all nodes would need the same measurements for that.
"""

from math import inf

from decentral.algorithms.streaming.groups import Stream
from decentral.algorithms.streaming.messages import Act, Head
from decentral.algorithms.streaming.state import OwnerPoll
from decentral.algorithms.streaming.streaming_node import StreamingNode
from decentral.compression.stream_codes import FULL_BITS

SLOWER = 12.0  # fitted on one of the networks on which the manual compares plans
"""A member is slow in a period if its quickest answer takes this many times as long as those of the fast members."""
SLOW_PERIODS = 2
"""A member is told to leave its group after this many slow periods in a row."""
APART_STEPS = 50
"""A member that has left its group k times stays away for at least 2^k times this many steps."""


def update_pairs(node: StreamingNode) -> list[int]:
    """Open the pairs that are wanted now, and put those that are not into `node.closing`.

    Returns:
        The other ends of the closing pairs to which the node has no link any more, since their bridge is gone.
    """
    state = node.state
    me = node.peer.node
    planned = len(node.options.streams)
    if not (node.peer.bridges or node.spares or state.partners or len(state.streams) > len(node.streams)):
        return []
    neighbors = state.pace.neighbors
    wanted = {other for other, between in node.spares.items() if any(neighbors[j].is_dead for j in between)}
    wanted |= {partner if j == me else j for (_, j), partner in state.partners.items() if me in (j, partner)}
    node.closing = set()
    ended = []
    for other in (wanted | {*node.peer.bridges}) - {me}:
        index = _compute_pair_index(node, other)
        if index not in state.streams:
            pair = build_pair(node, index)
            node.open_stream(index, pair, has_common_start=False)
            phase = node.options.find_phase(index)
            node.shadow.due.add_stream(index, pair.members, phase, state.streams[index].turns_s)
        if other not in neighbors:
            state.pace.meet(other, node.now_s)
    for index in [index for index in state.streams if index >= planned]:
        node.streams[index] = build_pair(node, index)
        low, high = node.streams[index].members
        other = high if low == me else low
        if other not in wanted and other not in node.peer.bridges:
            node.closing.add(index)
            if other not in node.linked:
                ended.append(other)
    return ended


def close_pairs(node: StreamingNode) -> None:
    """Drop the pairs that are no longer wanted, once nothing of them is in flight."""
    state = node.state
    holds = (*state.holds.values(), *state.overdue.values(), *state.waiting)
    for index in node.closing - {hold.request.stream for hold in holds}:
        node.closing.remove(index)
        del state.streams[index]
        del node.streams[index]
        del node.shadow.due.rounds[index]


def _compute_pair_index(node: StreamingNode, other: int) -> int:
    """Return the stream index of the pair of this node and `other`; both ends compute the same."""
    low, high = sorted((node.peer.node, other))
    return len(node.options.streams) + low * node.peer.nodes + high


def build_pair(node: StreamingNode, index: int) -> Stream:
    """Return the pair that has this stream index."""
    members = divmod(index - len(node.options.streams), node.peer.nodes)
    return Stream.build(members, "auto" if node.options.adapts else FULL_BITS)


def _list_comparable_members(node: StreamingNode, index: int) -> list[int]:
    """Return the other members of a stream with which the node shares no stream of a lower index.

    The plan has assumed that the node's links to these members are alike, so their times can be compared.
    """
    earlier = {j for other, stream in node.streams.items() if other < index for j in stream.members}
    return [j for j in node.streams[index].members if j not in earlier and j != node.peer.node]


def report_slow_members(node: StreamingNode, index: int) -> None:
    """After a period, tell the slow members to leave, if the stream is too slow even at the fewest bits."""
    adaptation = node.state.streams[index].adaptation
    assert adaptation is not None
    answers_s = {j: adaptation.answers_s[j] for j in _list_comparable_members(node, index) if j in adaptation.answers_s}
    usual_s = sorted(answers_s.values())[len(answers_s) // 4] if answers_s else inf  # the lower quartile
    # Over any link, an answer may wait a step for its snapshot.
    least_s = max(SLOWER * usual_s, 2 * node.state.pace.step_s) if adaptation.slowness > 1.5 else inf
    slow_members = [j for j, spent_s in answers_s.items() if spent_s > least_s]
    adaptation.slow_periods = {j: adaptation.slow_periods.get(j, 0) + 1 for j in slow_members}
    for member, periods in adaptation.slow_periods.items():
        if periods >= SLOW_PERIODS:
            node.send(member, Head(Act.SLOW, stream=index))


def leave_group(node: StreamingNode, owner: int, index: int) -> None:
    """Leave the group `index`, since `owner` has found this node slow.

    If only the link between the two is slow, each finds the other slow. Then the one with the higher number leaves.
    """
    state = node.state
    me = node.peer.node
    adaptation = state.streams[index].adaptation
    if adaptation is None or (index, me) in state.partners or (owner in adaptation.slow_periods and me < owner):
        return
    state.streams[index].moves += 1
    state.streams[index].moved_s = node.now_s
    _move(node, index, _choose_partner(node, index))


def review_partners(node: StreamingNode) -> None:
    """For each group that the node has left, return if it is time, or else replace a partner that is gone."""
    state = node.state
    me = node.peer.node
    own_partners = {index: partner for (index, member), partner in state.partners.items() if member == me}
    for index, partner in own_partners.items():
        stream = state.streams[index]
        pair = state.streams.get(_compute_pair_index(node, partner))
        is_due = node.now_s - stream.moved_s > APART_STEPS * 2**stream.moves * state.pace.step_s
        if is_due and pair is not None and pair.adaptation is not None and 0 < pair.adaptation.slowness < 0.5:
            _move(node, index, None)
        elif state.pace.neighbors[partner].is_dead or (index, partner) in state.partners:
            _move(node, index, _choose_partner(node, index))


def _choose_partner(node: StreamingNode, index: int) -> int | None:
    """Return a member of the group that answers quickly, or None if there is none.

    Of the quick members it is the next after this node by number, so that not all who leave choose the same one.
    """
    state = node.state
    me = node.peer.node
    staying = [
        j for j in _list_comparable_members(node, index) if (index, j) not in state.partners and not node.is_absent(j)
    ]
    answers_s = {j: state.pace.neighbors[j].answer_s for j in staying}
    quick = [j for j in staying if answers_s[j] <= 2 * min(answers_s.values())]
    return min(quick, key=lambda j: (j < me, j), default=None)


def _move(node: StreamingNode, index: int, partner: int | None) -> None:
    """Leave a group for a pair with `partner`, or return to it if that is None, and tell the other members."""
    me = node.peer.node
    if partner == node.state.partners.get((index, me)):
        return
    record_move(node, me, index, me if partner is None else partner)
    for member in node.streams[index].members:
        if member != me and not node.state.pace.neighbors[member].is_dead:
            tell_move(node, member, index)


def tell_move(node: StreamingNode, member: int, index: int) -> None:
    """Tell a member who this node's partner is. The node's own number means that it is in the group."""
    me = node.peer.node
    node.send(member, Head(Act.MOVE, stream=index, number=node.state.partners.get((index, me), me)))


def tell_moves(node: StreamingNode, member: int) -> None:
    """Tell a member all of their common groups that this node has left."""
    for index, mover in node.state.partners:
        if mover == node.peer.node and member in node.streams[index].members:
            tell_move(node, member, index)


def record_move(node: StreamingNode, member: int, index: int, partner: int) -> None:
    """Record that `member` has left a group for a pair with `partner`; or is back, if both are the same node."""
    if partner == member:
        node.state.partners.pop((index, member), None)
    else:
        node.state.partners[index, member] = partner
        for poll in node.state.holds.values():  # stop waiting for the member, whose offers may take long
            if isinstance(poll, OwnerPoll) and poll.request.stream == index and member in poll.awaited:
                poll.deadline_s = node.now_s
    if (adaptation := node.state.streams[index].adaptation) is not None:
        adaptation.began = (-inf, 0.0)  # so that the period begins again
        adaptation.slow_periods = {}
