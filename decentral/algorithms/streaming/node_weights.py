"""The weights of the members in an exchange of asynchronous streams, by which all nodes count equally.

A plain mean preserves the sum of the models, to which every step adds alike. So a node that is s times faster has s
times the influence, and on non-IID data the model ends near that node's optimum. With t_i the duration of node i's
step, an owner therefore computes

    m = sum_i t_i q_i / sum_i t_i

This preserves sum_i t_i x_i, to which each node adds one step per unit of time, in any group and with any optimizer.
No step is made longer, and m lies between the offers. So unlike a higher learning rate for slow nodes, the weights
cannot make a model overshoot. The price is that the models advance at the harmonic mean of the nodes' speeds.

A node that hardly steps would hold all others in place. So beyond S = `max_slowdown`, the weight of a node that is s
times slower than the fastest member falls again, as S^2 / s, down to that of the fastest.

In a loop with a fixed number of steps for each node, fast nodes end early, and slow ones would then decide the model.
So while a member still lags behind one that has ended, the latter has the weight S, and all others have the weight 1.
"""

from collections.abc import Sequence
from math import inf

from decentral.algorithms.streaming.messages import Act, Head
from decentral.algorithms.streaming.state import OwnerPoll
from decentral.algorithms.streaming.streaming_node import StreamingNode

SAME_SPEED = 1.02
"""The ratio up to which two members' speeds, or their numbers of steps, count as equal."""


def weigh_offers(node: StreamingNode, poll: OwnerPoll) -> list[float]:
    """Return the weight of each of `poll.offers`, where the owner's own offer has the weight 1."""
    if node.peer.has_same_data:
        return [1.0] * len(poll.offers)
    pace = node.state.pace
    owner = Head(Act.OFFER, is_done=pace.is_done, active_s=pace.active_s, step_s=pace.own_step_s)
    members = [owner, *(answer for answer in poll.answers.values() if answer.act == Act.OFFER)]
    own, *others = _compute_weights(members, node.options.max_slowdown)
    return [weight / own for weight in others]


def _compute_weights(members: Sequence[Head], max_slowdown: float) -> list[float]:
    """Return the weights of members from the heads of their offers. One whose step has not been timed yet gets 1."""
    timed = [member for member in members if 0 < member.step_s < inf]
    fewest_steps = min((_count_steps(member) for member in timed if not member.is_done), default=inf)
    ahead = [member for member in timed if member.is_done and _count_steps(member) > SAME_SPEED * fewest_steps + 1]
    if ahead:
        return [max_slowdown if member in ahead else 1.0 for member in members]
    fastest_s = min((member.step_s for member in timed), default=inf)
    return [_weigh(member.step_s / fastest_s, max_slowdown) if member in timed else 1.0 for member in members]


def _count_steps(member: Head) -> float:
    """Estimate how many steps a member has taken."""
    return member.active_s / member.step_s


def _weigh(slowdown: float, max_slowdown: float) -> float:
    if slowdown <= SAME_SPEED:
        return 1.0
    return max(min(slowdown, max_slowdown**2 / slowdown), 1.0)
