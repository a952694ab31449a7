"""Everything that asynchronous streams do with the model `x: (d,)`: build its shadow, add changes, take snapshots.

The *shadow* is the copy of the model that other threads read (`shadow.py`). A *snapshot* is a fresh copy of one
fragment in it. A *pending change* is what a finished exchange has yet to add to a fragment of the model.

`StreamResponder.settle` and `flush` call these functions, always in the node's own thread.
"""

from contextlib import AbstractContextManager
from math import inf
from zlib import crc32

from torch import Tensor

from decentral.algorithms.streaming.allocation import copy_to_host
from decentral.algorithms.streaming.migration import adopt_state
from decentral.algorithms.streaming.outer_momentum import OuterMomentum
from decentral.algorithms.streaming.rearrangement import build_pair
from decentral.algorithms.streaming.shadow import Shadow
from decentral.algorithms.streaming.state import Offer, OwnerPoll
from decentral.algorithms.streaming.streaming_node import StreamingNode


def ensure_shadow(node: StreamingNode, x: Tensor, *, is_training: bool) -> None:
    """Build the shadow if there is none, or if the model has been replaced, by a neighbor's or by loaded weights.

    Args:
        is_training: whether the node will step from this model. If not, replaced weights may be there only for a
            while, as for an evaluation, and the shadow does not take them.
    """
    state = node.state
    if not state.streams:
        _set_up(node, x)
    elif state.shadow is None:
        _resume(node, x)
    elif not (state.is_replaced and is_training):
        return  # the usual case: the shadow stays as it is
    if state.is_replaced and is_training:
        _start_anew(node, x)
    # The shadow is new, so it must be told of the streams before it can predict which fragments are due.
    for index, stream in state.streams.items():
        members = (node.streams.get(index) or build_pair(node, index)).members
        node.shadow.due.add_stream(index, members, node.options.find_phase(index), stream.turns_s)
    state.room = node.room


def add_changes_(node: StreamingNode, x: Tensor) -> None:
    """Add the pending changes to the model. If the model has been replaced, drop them."""
    state = node.state
    state.sources.clear()
    if state.is_replaced:
        state.pending.clear()
    with _record_changes(node, x):
        node.shadow.add_changes_(x, state.pending)


def exchange_with_model_(node: StreamingNode, x: Tensor) -> None:
    """End a step: add the pending changes to the model, and take snapshots of the fragments that are due."""
    state = node.state
    # The room is the number of fragments for which there is memory until the next step. Snapshots that a GPU has
    # delivered late get extra room. What the due fragments leave over is for exchanges without a snapshot.
    room = node.room + min(node.shadow.count_delayed(), node.room)
    begun = [fragment for fragment, hold in state.holds.items() if isinstance(hold, OwnerPoll)]
    due = node.shadow.due.end_step(begun, room)
    node.shadow.read_resets(node.peer.resets, node.peer.round)
    # Where the processor is the limit, unused snapshots are kept: another exchange is worth more than a newer copy.
    with _record_changes(node, x):
        node.shadow.end_step_(x, state.pending, due, renews=not state.pace.is_anyone_held_back)
    state.sources.clear()
    state.room = room - len(due)


def _record_changes(node: StreamingNode, x: Tensor) -> AbstractContextManager[None]:
    """Return a context that tells `peer.written` which parts of the model the pending changes write to.

    If the node has several ranks, the others then need to copy only these parts.
    """
    return node.peer.written.record(x, [node.parts[fragment] for fragment in node.state.pending])


def _build_shadow(node: StreamingNode, x: Tensor, base: Tensor) -> Shadow:
    momentum = node.state.momentum
    return Shadow(x, base, node.parts, node.peer.processor, None if momentum is None else momentum.rounds)


def _set_up(node: StreamingNode, x: Tensor) -> None:
    """Fill an empty state from the present model. After a failure that is not the model which `init` saw."""
    state = node.state
    base = copy_to_host(x)
    if node.options.has_outer_step:
        state.momentum = OuterMomentum.start_at(base, node.options)
    state.shadow = _build_shadow(node, x, base)
    state.fragment = node.parts[0].stop  # a length, not an index
    state.averaged_s = [-inf] * len(node.parts)
    # Request numbers start from a hash of the time. They give references their names (`StreamState.tags`), so if a
    # restarted node repeated its numbers, unequal references would have the same name.
    state.requests = crc32(repr(node.now_s).encode())
    for index, stream in node.streams.items():
        node.open_stream(index, stream, has_common_start=True)
    for member in node.linked:
        state.pace.meet(member, node.now_s, is_first=True)


def _resume(node: StreamingNode, x: Tensor) -> None:
    """Build the shadow for a further segment, from a state that may have been loaded from a checkpoint.

    The shadow must equal the model plus its pending changes. With an outer momentum, its base is the momentum's anchor,
    and the difference goes into its offsets. Without one, its base is that sum itself.
    """
    state = node.state
    adopt_state(state, node.parts)
    if state.momentum is None and node.options.has_outer_step:  # an earlier release had none for this optimizer
        state.momentum = OuterMomentum.start_at(copy_to_host(x), node.options)
    base = copy_to_host(x) if state.momentum is None else state.momentum.anchor
    shadow = _build_shadow(node, x, base)
    state.shadow = shadow
    state.pending = {fragment: shadow.allocate(fragment).copy_(change) for fragment, change in state.pending.items()}
    if state.momentum is not None:
        shadow.read_model(x, state.pending, node.peer.resets, node.peer.round)
    else:
        for fragment, change in state.pending.items():
            base[node.parts[fragment]].add_(change)


def _start_anew(node: StreamingNode, x: Tensor) -> None:
    """Drop the changes and the momentum of a model that has been replaced."""
    state = node.state
    state.is_replaced = False
    state.averaged_s = [node.now_s] * len(node.parts)
    state.pending.clear()
    for offer in (*state.holds.values(), *state.overdue.values()):
        if isinstance(offer, Offer):
            offer.is_void = True
    if state.momentum is not None:
        state.momentum.stop(slice(None))
    state.shadow = _build_shadow(node, x, node.shadow.base.copy_(x))
