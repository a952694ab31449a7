"""How fragments get from the model to main memory, and changes back. Only the node's own thread calls this.

A GPU only copies and adds. Both ways lead through a slot of a small buffer, since the next kernel may use the model:

    a change       main memory --side stream--> slot --computation's stream--> added to the model
    a snapshot     model --computation's stream--> slot --side stream--> main memory

Events order the two streams, so the host waits for neither. The GPU waits for its bus only in a step that moves more
than the buffer holds.
"""

from collections import deque
from dataclasses import dataclass
from typing import Any, Protocol
from weakref import finalize

import torch
from torch import Tensor

from decentral.compression.fusion.fused_pass import begin_pass
from decentral.interface.fused import is_fusible

_LEAST_FUSED = 1 << 17  # numbers; for fewer, two operations of torch are faster
BUFFER_SHARE = 0.2
"""Size of the buffer on a GPU, in models."""


class CopyEvent(Protocol):
    """Tells whether a copy is complete; any thread may ask, and none waits."""

    def query(self) -> bool: ...


class DirectCopies:
    """Copies that are complete when the call returns: in main memory, in a simulator, and on other accelerators."""

    def add_(self, fragment: Tensor, change: Tensor) -> None:
        """Add `change: (n,)`, which is in main memory, to a fragment of the model."""
        fragment.add_(change.to(fragment.device))

    def fetch(self, fragment: Tensor, snapshot: Tensor) -> CopyEvent | None:
        """Copy a fragment of the model to `snapshot: (n,)`; return None if it is there already."""
        snapshot.copy_(fragment)
        return None

    def add_and_fetch_(self, fragment: Tensor, change: Tensor, fetched: Tensor) -> CopyEvent | None:
        """Add a change to a fragment, and then copy the same or another fragment to the change's memory."""
        if len(change) < _LEAST_FUSED or not is_fusible([fragment, change]):
            self.add_(fragment, change)
            return self.fetch(fetched, change)
        fused = begin_pass(change, torch.get_num_threads())
        fused.add_(fragment, change)
        fused.scale(change, fetched)
        fused.run()
        return None


@dataclass(slots=True)
class _Slot:
    memory: Tensor
    last_use: Any  # the event after which it is free


class GPUCopies(DirectCopies):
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
        self._in_use: deque[tuple[CopyEvent, Tensor]] = (
            deque()
        )  # main memory that must not be used for other things yet
        finalize(self, _wait_for_copies, self._side, self._in_use).atexit = False

    def add_(self, fragment: Tensor, change: Tensor) -> None:
        computation = torch.cuda.current_stream(self._device)
        slot = self._take_slot(self._side)
        memory = slot.memory[: len(change)]
        computation.wait_event(self._copy_aside(memory, change, change))
        fragment.add_(memory)
        slot.last_use = _record_event(computation)

    def fetch(self, fragment: Tensor, snapshot: Tensor) -> CopyEvent | None:
        computation = torch.cuda.current_stream(self._device)
        slot = self._take_slot(computation)
        memory = slot.memory[: len(snapshot)]
        memory.copy_(fragment)
        self._side.wait_event(_record_event(computation))
        arrival: CopyEvent = self._copy_aside(snapshot, memory, snapshot)
        slot.last_use = arrival
        return arrival

    def _take_slot(self, stream: Any) -> _Slot:
        """Return the slot that has been unused for longest, and let a stream wait until it is free."""
        slot = self._slots[0]
        self._slots.rotate(-1)
        stream.wait_event(slot.last_use)
        return slot

    def _copy_aside(self, target: Tensor, source: Tensor, on_host: Tensor) -> Any:
        """Copy on the side stream, and return the event behind that; `on_host` is the one of both in main memory."""
        with torch.cuda.stream(self._side):
            target.copy_(source, non_blocking=True)
        done = _record_event(self._side)
        while self._in_use and self._in_use[0][0].query():
            self._in_use.popleft()
        self._in_use.append((done, on_host))
        return done


def _wait_for_copies(side: Any, in_use: deque[tuple[CopyEvent, Tensor]]) -> None:
    """Keep main memory until the GPU has done with it, when a segment has ended or the model was replaced."""
    side.synchronize()
    in_use.clear()


def _record_event(stream: Any) -> Any:
    event = torch.cuda.Event()  # type: ignore[no-untyped-call]
    event.record(stream)
    return event
