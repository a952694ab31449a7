"""Fits a loaded state of free-running streams to this run: to main memory, and to today's fragments."""

from collections.abc import Sequence
from zlib import crc32

from torch import Tensor

from decentral.algorithms.mixers.streams.state import StreamsState


def adopt_state(state: StreamsState, parts: Sequence[slice]) -> None:
    """Make a state between two segments one for these fragments, in main memory."""
    _move_to_host(state)
    length = parts[0].stop
    if state.fragment not in (0, length):
        _split_anew(state, parts, state.fragment)
    elif not _fits(state, parts):  # release 0.2 saved no length, so the state has that of the one which it has replaced
        _split_anew(state, parts, -(-parts[-1].stop // len(state.averaged_s)))
    state.fragment = length


def _fits(state: StreamsState, parts: Sequence[slice]) -> bool:
    """Return whether nothing in a state shows other fragments than these."""
    if len(state.averaged_s) != len(parts):
        return False
    stepped = state.momentum.steps if state.momentum else ()
    has_same_changes = all(len(change) == parts[f].stop - parts[f].start for f, change in state.pending.items())
    return {part.start for part in parts}.issuperset(stepped) and has_same_changes


def _move_to_host(state: StreamsState) -> None:
    """Release 0.2 kept all on the model's device, and a state that was saved on a CPU is loaded to there."""
    if (momentum := state.momentum) is not None:
        momentum.anchor = momentum.anchor.cpu()
        momentum.velocity = None if momentum.velocity is None else momentum.velocity.cpu()
    for stream in state.streams.values():
        stream.reference = None if stream.reference is None else stream.reference.cpu()
    state.pending = {fragment: change.cpu() for fragment, change in state.pending.items()}


def _split_anew(state: StreamsState, parts: Sequence[slice], saved_length: int) -> None:
    """Give each fragment the oldest time, and the fewest outer steps, of the saved ones that it overlaps."""
    overlaps = [range(part.start // saved_length, (part.stop - 1) // saved_length + 1) for part in parts]
    state.averaged_s = [min(state.averaged_s[saved] for saved in each) for each in overlaps]
    for stream in state.streams.values():
        # Members get the same tag if they had the same reference for all of the fragment.
        stream.tags = [crc32(repr([stream.tags[saved] for saved in each]).encode()) for each in overlaps]
        stream.turns_s = [min(stream.turns_s[saved] for saved in each) for each in overlaps]
        stream.present = []
        stream.queue = []
        stream.tried = {}
    if (momentum := state.momentum) is not None:
        starts = {
            part.start: [saved * saved_length for saved in each] for part, each in zip(parts, overlaps, strict=True)
        }
        momentum.steps = {new: min(momentum.steps.get(old, 0) for old in olds) for new, olds in starts.items()}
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
    """Return the change `(n,)` of a fragment, given changes by their first number's place in the model."""
    gathered = next(iter(changes.values())).new_zeros(part.stop - part.start)
    for start, change in changes.items():
        low = max(start, part.start)
        high = min(start + len(change), part.stop)
        if low < high:
            gathered[low - part.start : high - part.start] = change[low - start : high - start]
    return gathered
