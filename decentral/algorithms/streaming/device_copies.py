"""Copies snapshots from the model to CPU memory, and adds changes to the model, for the shadow of streams.

Only the node's own thread calls this. In this file a stream is a CUDA stream. On a GPU both directions lead through a
slot of a small buffer, since the training's next kernel may use the model while the slow copy is under way:

    a change       CPU memory --side stream--> slot --computation's stream--> added to the model
    a snapshot     model --computation's stream--> slot --side stream--> CPU memory

Events order the two streams, so the host waits for neither. The GPU waits for its bus only in a step that moves more
than the buffer holds.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol
from weakref import finalize

import torch
from torch import Tensor

from decentral.compression.fused_pass import begin_pass
from decentral.primitives.loops.chunks import are_flat

_LEAST_FUSED = 1 << 17  # numbers; for fewer, two operations of torch are faster
BUFFER_SHARE = 1 / 6
"""Size of the buffer on a GPU, in models."""


class CopyEvent(Protocol):
    """Tells whether a copy is complete; any thread may ask, and none waits."""

    def query(self) -> bool: ...


class Move(NamedTuple):
    """Two jobs for one vector in CPU memory: add it to a part of the model, then fill it with a snapshot."""

    memory: Tensor  # (n,)
    changed: Tensor | None  # the view of the model to which `memory` is added, if any
    fetched: Tensor | None  # the view of the model that is then copied to `memory`, if any


class DirectCopies:
    """Copies that are complete when the call returns: in CPU memory, in a simulator, and on other accelerators."""

    def perform_(self, moves: Sequence[Move]) -> list[CopyEvent | None]:
        """Perform the moves in order. No move may fetch a fragment that a later one changes.

        Returns:
            For each move, the event that tells when its snapshot has arrived; None if there is nothing to wait for.
        """
        for memory, changed, fetched in moves:
            is_large = len(memory) >= _LEAST_FUSED
            if is_large and changed is not None and fetched is not None and are_flat(changed, memory):
                fused = begin_pass(memory, torch.get_num_threads())
                fused.add_(changed, memory)
                fused.scale(memory, fetched)
                fused.run()
                continue
            if changed is not None:
                changed.add_(memory.to(changed.device))
            if fetched is not None:
                memory.copy_(fetched)
        return [None] * len(moves)


@dataclass(slots=True)
class _Slot:
    memory: Tensor
    last_use: Any  # the event after which it is free


class GPUCopies:
    """Copies between a GPU and pinned memory that never make the host wait.

    Args:
        x: `(d,)`, the model.
        length: numbers of a fragment.
    """

    def __init__(self, x: Tensor, length: int) -> None:
        self._device = x.device
        self._side: Any = torch.cuda.Stream(x.device)  # type: ignore[no-untyped-call]
        slots = max(int(BUFFER_SHARE * len(x) / length), 2)
        buffer = x.new_empty(slots, length, dtype=torch.promote_types(x.dtype, torch.float32))
        buffer.record_stream(self._side)  # or torch could give it away while a copy is under way
        allocated = _record_event(torch.cuda.current_stream(x.device))
        self._slots = deque(_Slot(memory, allocated) for memory in buffer)
        # Vectors in CPU memory that a copy still uses. The reference keeps their pool from giving them out again.
        self._in_use: deque[tuple[CopyEvent, Tensor]] = deque()
        finalize(self, _wait_for_copies, self._side, self._in_use).atexit = False

    def perform_(self, moves: Sequence[Move]) -> list[CopyEvent | None]:
        """See `DirectCopies.perform_`. All changes go first, so that they travel while the GPU still computes."""
        for memory, changed, _ in moves:
            if changed is not None:
                self._add_(changed, memory)
        return [None if fetched is None else self._fetch(fetched, memory) for memory, _, fetched in moves]

    def _add_(self, fragment: Tensor, change: Tensor) -> None:
        computation = torch.cuda.current_stream(self._device)
        slot = self._take_slot(self._side)
        memory = slot.memory[: len(change)]
        arrival = self._copy_aside(memory, change, on_host=change)
        computation.wait_event(arrival)
        fragment.add_(memory)
        slot.last_use = _record_event(computation)

    def _fetch(self, fragment: Tensor, snapshot: Tensor) -> CopyEvent:
        computation = torch.cuda.current_stream(self._device)
        slot = self._take_slot(computation)
        memory = slot.memory[: len(snapshot)]
        memory.copy_(fragment)
        self._side.wait_event(_record_event(computation))
        arrival: CopyEvent = self._copy_aside(snapshot, memory, on_host=snapshot)
        slot.last_use = arrival
        return arrival

    def _take_slot(self, stream: Any) -> _Slot:
        """Return the slot that has been unused for longest, and let a stream wait until it is free."""
        slot = self._slots[0]
        self._slots.rotate(-1)
        stream.wait_event(slot.last_use)
        return slot

    def _copy_aside(self, target: Tensor, source: Tensor, on_host: Tensor) -> Any:
        """Begin a copy on the side stream, and return its event. `on_host` is whichever tensor is in CPU memory."""
        with torch.cuda.stream(self._side):
            target.copy_(source, non_blocking=True)
        done = _record_event(self._side)
        while self._in_use and self._in_use[0][0].query():
            self._in_use.popleft()
        self._in_use.append((done, on_host))
        return done


def _wait_for_copies(side: Any, in_use: deque[tuple[CopyEvent, Tensor]]) -> None:
    """Wait for all copies, then release their CPU memory. It runs when a `GPUCopies` is garbage collected."""
    side.synchronize()
    in_use.clear()


def _record_event(stream: Any) -> Any:
    event = torch.cuda.Event()  # type: ignore[no-untyped-call]
    event.record(stream)
    return event
