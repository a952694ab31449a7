"""Slots: memory files that hold one frame, which one process writes and its neighbors read in place.

Flags and headers are read and written as bytes, which takes a hundredth of the time of an operation on a tensor.
"""

import mmap
import os

import torch
from torch import Tensor

from decentral.interface.peer import Payload
from decentral.runtime.transport.frames import HEADER_BYTES, Header, payload_views
from decentral.runtime.transport.links import BrokenLinkError
from decentral.runtime.transport.media.memory_files import create_shared_file, has_fixed_size

FLAGS_BYTES = 1 << 12
"""Start of a slot: one byte for each reader, 1 once it has read the frame. A page, so frames are aligned."""
REMOVED = FLAGS_BYTES - 1
"""The last flag: 1 once the slot is not used again, so that its readers unmap it."""


def map_shared_file(file: int, size: int, flags: int = 0) -> Tensor:
    """Return the memory of a file of this process, `(size,)` uint8."""
    return torch.frombuffer(mmap.mmap(file, size, flags=mmap.MAP_SHARED | flags), dtype=torch.uint8)


def map_received_file(file: int, size: int, flags: int = 0) -> Tensor:
    """Map another process's file and close it, unless its owner could shrink it: reading past its end would end this
    process.
    """
    try:
        if not has_fixed_size(file, size):
            raise BrokenLinkError("its memory file is not sealed, or not of the size that it should have")
        return map_shared_file(file, size, flags)
    finally:
        os.close(file)


class MappedSlot:
    """The flags and the frame in the memory of a slot, `(bytes,)` uint8."""

    def __init__(self, memory: Tensor) -> None:
        start = memory.numpy().data
        self.flags = start[:FLAGS_BYTES]
        self._header = start[FLAGS_BYTES : FLAGS_BYTES + HEADER_BYTES]
        self._payload = start[FLAGS_BYTES + HEADER_BYTES :]
        self.frame = memory[FLAGS_BYTES:]
        self.size = self.frame.numel()
        self.address = self.frame.data_ptr()
        self._payloads: dict[int, Payload] = {}  # by signature

    @staticmethod
    def receive(file: int, size: int) -> "MappedSlot":
        """Map a neighbor's slot, whose frame has `size` bytes, and close its file."""
        return MappedSlot(map_received_file(file, FLAGS_BYTES + size, mmap.MAP_POPULATE))

    def read_header(self) -> bytes:
        return self._header.tobytes()

    def write_header(self, header: Header) -> None:
        self._header[:] = header.pack()

    def write(self, header: Header, payload: memoryview) -> None:
        """Write a frame whose payload is these bytes."""
        self._header[:] = header.pack()
        self._payload[: len(payload)] = payload

    def view_payload(self, header: Header, like: Payload) -> Payload:
        """Return the frame's payload as views like those of `like`, which the header describes."""
        if (views := self._payloads.get(header.signature)) is None:
            views = self._payloads[header.signature] = payload_views(self.frame, like)
        return views


class OwnSlot(MappedSlot):
    """The slot of an outgoing frame."""

    def __init__(self, number: int, size: int, name: str) -> None:
        self.number = number
        self.file = create_shared_file(name, FLAGS_BYTES + size)
        super().__init__(map_shared_file(self.file, FLAGS_BYTES + size, mmap.MAP_POPULATE))
        self.readers: list[int] = []  # flags of the frame's receivers
        self.taken = True
        self.is_abandoned = False  # by a reader that will not release it

    @property
    def is_free(self) -> bool:
        return not self.taken and all(map(self.flags.__getitem__, self.readers))

    def take(self) -> None:
        for reader in self.readers:
            self.flags[reader] = 0
        self.readers.clear()
        self.taken = True
