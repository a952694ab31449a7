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
"""Bytes before a slot's frame: a flag for each reader, 1 once it has read the frame. One page, to align the frame."""
REMOVED = FLAGS_BYTES - 1
"""The last flag: 1 once the slot is not used again, so that its readers unmap it."""


def map_shared_file(file: int, size: int, flags: int = 0) -> Tensor:
    """Map a memory file, and return its content, `(size,)` uint8."""
    return torch.frombuffer(mmap.mmap(file, size, flags=mmap.MAP_SHARED | flags), dtype=torch.uint8)


def map_received_file(file: int, size: int, flags: int = 0) -> Tensor:
    """Map a memory file that another process has sent, and close its descriptor.

    Raises:
        BrokenLinkError: the file's owner could shrink it, and reading past its end would then kill this process.
    """
    try:
        if not has_fixed_size(file, size):
            raise BrokenLinkError("its memory file is not sealed, or has the wrong size")
        return map_shared_file(file, size, flags)
    finally:
        os.close(file)


class MappedSlot:
    """A slot as one process has mapped it: the readers' `flags`, and the `frame` after them."""

    def __init__(self, memory: Tensor) -> None:
        content = memory.numpy().data
        self.flags = content[:FLAGS_BYTES]
        self._header = content[FLAGS_BYTES : FLAGS_BYTES + HEADER_BYTES]
        self._payload = content[FLAGS_BYTES + HEADER_BYTES :]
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
        """Write a header, and the bytes of a payload after it."""
        self._header[:] = header.pack()
        self._payload[: len(payload)] = payload

    def view_payload(self, header: Header, like: Payload) -> Payload:
        """Return the payload as views with the shapes and dtypes of `like`; cached by the header's signature."""
        if (views := self._payloads.get(header.signature)) is None:
            views = payload_views(self.frame, like)
            self._payloads[header.signature] = views
        return views


class OwnSlot(MappedSlot):
    """A slot that this node has created for its outgoing frames, and whose file it keeps."""

    def __init__(self, number: int, size: int, name: str) -> None:
        self.number = number
        self.file = create_shared_file(name, FLAGS_BYTES + size)
        super().__init__(map_shared_file(self.file, FLAGS_BYTES + size, mmap.MAP_POPULATE))
        self.readers: list[int] = []  # indices of the flags of the current frame's receivers
        self.taken = True  # whether this node still uses the frame
        self.is_abandoned = False  # whether a reader's link has closed before it released the frame

    @property
    def is_free(self) -> bool:
        """Whether this node and all readers are done with the frame."""
        return not self.taken and all(map(self.flags.__getitem__, self.readers))

    def take(self) -> None:
        """Reuse a free slot for a new frame."""
        for reader in self.readers:
            self.flags[reader] = 0
        self.readers.clear()
        self.taken = True
