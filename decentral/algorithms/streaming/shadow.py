"""The shadow: what the threads of asynchronous streams read in place of the model, in CPU memory.

At the end of a step, the node's own thread adds the pending changes to the model, and copies the fragments that are due
into the shadow. Such a copy is a snapshot, and an exchange takes it. To save memory, the same vector then holds the
outer step, then the change, and then the snapshot of another fragment.

A node that is slow, or evaluates, is asked for fragments that have no snapshot. It then offers the last snapshot that
it has used, plus the changes since. The shadow keeps this as base + offset. The base is a whole model; with an outer
momentum it is the momentum's anchor, which saves a second copy. The offset is the small remainder, in 8 bits. The next
snapshot makes good both the offset's rounding and the steps that such an offer lacks.

Other threads cannot use the model itself: the script may change it at any time, and a GPU may still be computing it.
Encoding the offers within the step would need no shadow, but a slow or paused member could then not answer.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.algorithms.streaming.allocation import VectorPool
from decentral.algorithms.streaming.device_copies import CopyEvent, DirectCopies, GPUCopies, Move
from decentral.algorithms.streaming.due_fragments import DueFragments
from decentral.compression.fused_pass import FusedPass, Vector, begin_pass
from decentral.compression.stream_codes import CODES
from decentral.interface.algorithm import Transient
from decentral.interface.huge_pages import create_zeros
from decentral.interface.processor import Processor
from decentral.interface.resets import ResetLog
from decentral.primitives.warm_up import prepare_sweeps

OFFSET_BITS = 8
"""The code in which offsets are kept."""


class _Snapshot(NamedTuple):
    values: Tensor  # (n,)
    step: int  # after which it was taken
    arrival: CopyEvent | None  # tells when a GPU has delivered the values; None if they were there at once
    resets: ResetLog  # as of that step; it arrives before the values
    rounds: int  # local steps until then, as the log counts them


class Shadow(Transient):
    """The model of one node in CPU memory, as of its recent steps.

    Only the node's own thread may call the methods that take `x`. Their argument `pending` has, by fragment, the
    changes `(n,)` that exchanges have brought and that the model has yet to get.

    Args:
        x: `(d,)`, the model.
        base: `(d,)`, the anchor of the outer momentum; without one, a copy of the model with the pending changes.
        parts: the slice of the model for each fragment.
        rounds: `OuterMomentum.rounds`, which the shadow keeps up to date; None without an outer momentum.
    """

    def __init__(
        self,
        x: Tensor,
        base: Tensor,
        parts: Sequence[slice],
        processor: Processor,
        rounds: dict[int, int] | None = None,
    ) -> None:
        prepare_sweeps(base)
        self.base = base
        self.due = DueFragments()
        self._parts = parts
        self._bases = [base[part] for part in parts]
        self._processor = processor
        self._length = parts[0].stop
        has_side_stream = processor.is_concurrent and is_on_gpu(x)
        self._copies = GPUCopies(x, self._length) if has_side_stream else DirectCopies()
        self._pool = VectorPool(is_pinned=has_side_stream)
        offset_bytes = CODES[OFFSET_BITS].count_bytes(self._length)
        self._offsets = create_zeros(len(parts) * offset_bytes, torch.uint8).view(len(parts), -1).unbind()
        self._has_offset: set[int] = set()  # the fragments that differ from the base
        self._snapshots: dict[int, _Snapshot] = {}
        self._under_way: dict[int, _Snapshot] = {}  # snapshots that a GPU is still copying
        self._steps = 0
        self._used_steps = [0] * len(parts)  # by fragment, the step of the last snapshot that an exchange took
        self._used_rounds = {} if rounds is None else rounds
        self._resets = ResetLog()
        self._rounds = 0

    def read_resets(self, log: ResetLog, round: int) -> None:
        """Copy the node's log of resets for the snapshots at the end of this round, without waiting for a GPU."""
        self._resets = log.copy_to_host(non_blocking=isinstance(self._copies, GPUCopies))
        self._rounds = round + 1

    def read_model(self, x: Tensor, pending: dict[int, Tensor], log: ResetLog, round: int) -> None:
        """Set the offsets so that base + offset is the model with its pending changes. This waits for a GPU.

        Parameters that were reset before this round get a new base instead.
        """
        log = log.copy_to_host()
        for fragment, part in enumerate(self._parts):
            values = self.allocate(fragment).copy_(x[part])
            if fragment in pending:
                values.add_(pending[fragment])
            self._follow_resets(fragment, values, log, round)
            fused = self.begin_pass(fragment)
            fused.encode(OFFSET_BITS, self._offsets[fragment], values, self._bases[fragment])
            fused.run()
            self._has_offset.add(fragment)

    def add_changes_(self, x: Tensor, pending: dict[int, Tensor]) -> None:
        """Add the pending changes to the model, and clear `pending`. Snapshots of the changed fragments are dropped."""
        self._drop_snapshots(pending)
        self._exchange_(x, pending, [])

    def end_step_(self, x: Tensor, pending: dict[int, Tensor], due: Sequence[int], *, renews: bool) -> None:
        """Add the pending changes to the model; take snapshots of the fragments that are due, and drop all others.

        Args:
            renews: whether to replace the snapshots of earlier steps that no exchange has taken.
        """
        self._steps += 1
        self._collect_arrivals()
        unwanted = {*self._snapshots, *self._under_way}.difference(due)
        self._drop_snapshots(unwanted.union(pending))
        if renews and not isinstance(self._copies, GPUCopies):  # a GPU's old snapshots serve until new ones arrive
            self._snapshots.clear()
        kept = self._under_way if renews else self._under_way | self._snapshots
        self._exchange_(x, pending, [fragment for fragment in due if fragment not in kept])

    def _drop_snapshots(self, fragments: Iterable[int]) -> None:
        for fragment in fragments:
            self._snapshots.pop(fragment, None)
            self._under_way.pop(fragment, None)

    def _exchange_(self, x: Tensor, pending: dict[int, Tensor], wanted: list[int]) -> None:
        """Add the pending changes, and take snapshots of `wanted`; a snapshot reuses a change's memory if it can."""
        unchanged = deque(fragment for fragment in wanted if fragment not in pending)
        moves: list[Move] = []
        fetched: list[int | None] = []  # for each move, the fragment whose snapshot it takes
        for fragment, change in pending.items():
            changed = x[self._parts[fragment]]
            if fragment in wanted:
                moves.append(Move(change, changed, changed))
                fetched.append(fragment)
            elif unchanged and len(self._bases[unchanged[0]]) == len(change):
                moves.append(Move(change, changed, x[self._parts[unchanged[0]]]))
                fetched.append(unchanged.popleft())
            else:
                moves.append(Move(change, changed, None))
                fetched.append(None)
        moves += [Move(self.allocate(fragment), None, x[self._parts[fragment]]) for fragment in unchanged]
        fetched += unchanged
        pending.clear()
        for target, move, arrival in zip(fetched, moves, self._copies.perform_(moves), strict=True):
            if target is not None:
                snapshots = self._snapshots if arrival is None else self._under_way
                snapshots[target] = _Snapshot(move.memory, self._steps, arrival, self._resets, self._rounds)

    def count_delayed(self) -> int:
        """Return how many snapshots from a GPU no exchange has taken yet; 0 without a GPU.

        They waited in the GPU's queue, so exchanges have had less than a step to take them.
        """
        return len(self._snapshots | self._under_way) if isinstance(self._copies, GPUCopies) else 0

    def has_snapshot(self, fragment: int) -> bool:
        """Return whether a snapshot of the fragment waits for an exchange."""
        if fragment in self._under_way:
            self._collect_arrivals()
        return fragment in self._snapshots

    def is_under_way(self, fragment: int) -> bool:
        """Return whether a GPU has yet to deliver a snapshot of the fragment."""
        return fragment in self._under_way

    def is_behind(self, fragment: int) -> bool:
        """Return whether the node has stepped since the last snapshot that an exchange has taken."""
        return self._used_steps[fragment] < self._steps

    def take(self, fragment: int, pending: dict[int, Tensor]) -> Tensor:
        """Return the newest known numbers `(n,)` of a fragment: its snapshot, or else base + offset.

        The snapshot and the offset are forgotten. The caller owns the result, and must update the base from it.
        """
        if self.has_snapshot(fragment):
            snapshot = self._snapshots.pop(fragment)
            values = snapshot.values
            self._used_steps[fragment] = snapshot.step
            if fragment in pending:  # without them, the same difference would be corrected again
                values.add_(pending[fragment])
            self._follow_resets(fragment, values, snapshot.resets, snapshot.rounds)
            self._used_rounds[self._parts[fragment].start] = snapshot.rounds
        else:
            values = self.allocate(fragment)
            fused = self.begin_pass(fragment)
            fused.scale(values, self._bases[fragment])
            if fragment in self._has_offset:
                fused.add_decoded_(values, OFFSET_BITS, [self._offsets[fragment]])
            fused.run()
        self._has_offset.discard(fragment)
        return values

    def _follow_resets(self, fragment: int, values: Tensor, log: ResetLog, rounds: int) -> None:
        """Make base + offset equal `values: (n,)` in the parameters that were reset since the last used snapshot.

        The offset, which is the momentum, must stay. If a neighbor has made the same reset a little earlier, an average
        has given the two nodes opposite momenta, which cancel only if both keep them.
        """
        part = self._parts[fragment]
        resets = log.find(range(self._used_rounds.get(part.start, 0), rounds))
        if not resets.touches(part):
            return
        base = self.allocate(fragment).zero_()
        if fragment in self._has_offset:
            fused = self.begin_pass(fragment)
            fused.add_decoded_(base, OFFSET_BITS, [self._offsets[fragment]])
            fused.run()
        resets.move_(self._bases[fragment], torch.sub(values, base, out=base), start=part.start)

    def add_offset_(self, fused: FusedPass, fragment: int, offset: Vector) -> None:
        """Add the part of a change that the base does not get to a fragment's offset. This overwrites `offset`."""
        if fragment in self._has_offset:
            fused.add_decoded_(offset, OFFSET_BITS, [self._offsets[fragment]])
        fused.encode(OFFSET_BITS, self._offsets[fragment], offset)
        self._has_offset.add(fragment)

    def allocate(self, fragment: int) -> Tensor:
        """Return a vector `(n,)` for a snapshot or a change of a fragment, not initialized."""
        part = self._parts[fragment]
        memory = self._pool.allocate(self._length, self.base.dtype)
        return memory if part.stop - part.start == self._length else memory[: part.stop - part.start]

    def begin_pass(self, fragment: int) -> FusedPass:
        """Return an empty `FusedPass` for vectors of this fragment's length."""
        return begin_pass(self._bases[fragment], self._processor.threads)

    def _collect_arrivals(self) -> None:
        for fragment, snapshot in list(self._under_way.items()):
            if snapshot.arrival is not None and snapshot.arrival.query():
                self._snapshots[fragment] = self._under_way.pop(fragment)


def is_on_gpu(x: Tensor) -> bool:
    """True if a vector is in the memory of a GPU."""
    return x.is_cuda
