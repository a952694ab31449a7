"""Converts a loaded state of asynchronous streams for this run, at the beginning of a segment.

A checkpoint of an earlier release may have its vectors on a GPU, or may cut the model into other fragments.
"""

from collections.abc import Sequence
from zlib import crc32

from torch import Tensor

from decentral.algorithms.streaming.state import StreamsState


def adopt_state(state: StreamsState, parts: Sequence[slice]) -> None:
    """Move a state to CPU memory, and convert it to the fragments `parts`. Nothing may be in flight."""
    _move_to_host(state)
    length = parts[0].stop
    if state.fragment not in (0, length):
        _split_anew(state, parts, state.fragment)
    elif not _fits(state, parts):
        # Release 0.2 did not save `fragment`, so loading has left that field as it was. Infer it from the count.
        saved_length = -(-parts[-1].stop // len(state.averaged_s))
        _split_anew(state, parts, saved_length)
    state.fragment = length


def _fits(state: StreamsState, parts: Sequence[slice]) -> bool:
    """Return whether the state's lists, outer steps and pending changes all agree with the fragments `parts`."""
    if len(state.averaged_s) != len(parts):
        return False
    stepped = state.momentum.steps if state.momentum else ()
    has_same_changes = all(len(change) == parts[f].stop - parts[f].start for f, change in state.pending.items())
    return {part.start for part in parts}.issuperset(stepped) and has_same_changes


def _move_to_host(state: StreamsState) -> None:
    """Move the state's vectors to CPU memory. Release 0.2 kept them on the model's device, and so may loading."""
    if (momentum := state.momentum) is not None:
        momentum.anchor = momentum.anchor.cpu()
        momentum.velocity = None if momentum.velocity is None else momentum.velocity.cpu()
    for stream in state.streams.values():
        stream.reference = None if stream.reference is None else stream.reference.cpu()
    state.pending = {fragment: change.cpu() for fragment, change in state.pending.items()}


def _split_anew(state: StreamsState, parts: Sequence[slice], saved_length: int) -> None:
    """Convert a state whose fragments had `saved_length` numbers to the fragments `parts`.

    Each new fragment gets the oldest time, and the fewest outer steps, of the saved fragments that it overlaps.
    """
    overlaps = [range(part.start // saved_length, (part.stop - 1) // saved_length + 1) for part in parts]
    state.averaged_s = [min(state.averaged_s[saved] for saved in overlap) for overlap in overlaps]
    for stream in state.streams.values():
        # Members get the same tag if they had the same reference for all of the fragment.
        stream.tags = [crc32(repr([stream.tags[saved] for saved in overlap]).encode()) for overlap in overlaps]
        stream.turns_s = [min(stream.turns_s[saved] for saved in overlap) for overlap in overlaps]
        stream.present = []
        stream.queue = []
        stream.tried = {}
        stream.missed = {}
    if (momentum := state.momentum) is not None:
        starts = {
            part.start: [saved * saved_length for saved in overlap]
            for part, overlap in zip(parts, overlaps, strict=True)
        }
        momentum.steps = {new: min(momentum.steps.get(old, 0) for old in olds) for new, olds in starts.items()}
        momentum.rounds = {new: min(momentum.rounds.get(old, 0) for old in olds) for new, olds in starts.items()}
        momentum.averaged = {
            (index, new): min(momentum.averaged.get((index, old), 0) for old in olds)
            for index in state.streams
            for new, olds in starts.items()
        }
    changes = {saved * saved_length: change for saved, change in state.pending.items()}
    state.pending = {
        fragment: _gather_changes(part, changes)
        for fragment, part in enumerate(parts)
        if not state.pending.keys().isdisjoint(overlaps[fragment])
    }


def _gather_changes(part: slice, changes: dict[int, Tensor]) -> Tensor:
    """Return the change `(n,)` of the fragment `part`, from changes that are keyed by their start in the model."""
    gathered = next(iter(changes.values())).new_zeros(part.stop - part.start)
    for start, change in changes.items():
        low = max(start, part.start)
        high = min(start + len(change), part.stop)
        if low < high:
            gathered[low - part.start : high - part.start] = change[low - start : high - start]
    return gathered
