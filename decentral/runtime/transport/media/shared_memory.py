"""Links between neighbors on one host: a frame is written once, and every neighbor reads it in place.

A node keeps its outgoing frames in slots, each an anonymous memory file (see `shared_slots.py`). Only a notification of
a few bytes passes over an edge, on a Unix socket. It names the filled slot; the first one for a slot also carries the
slot's file descriptor. The reader sets its flag in the slot when it is done, and the owner then reuses the slot.

An end without a frame in an exchange sends an empty notification, so that neither end gets more than one exchange ahead
and memory stays bounded. The kernel frees sockets and memory of a process that ends, even if it is killed.
"""

import errno
import os
import secrets
import socket
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from select import POLLIN, poll
from struct import Struct
from threading import Lock
from time import monotonic
from uuid import uuid4

from torch import Tensor

from decentral.errors import ConfigError
from decentral.interface.peer import Payload
from decentral.runtime.transport.forks import close_in_forks
from decentral.runtime.transport.frames import HEADER_BYTES, Header, check_header, copy_payload, padded_size
from decentral.runtime.transport.links import (
    CLOSED,
    NO_ANSWER,
    BrokenLinkError,
    Finish,
    FramePool,
    Link,
    Wait,
    WrongSizeError,
)
from decentral.runtime.transport.media.active_waiting import wait_actively
from decentral.runtime.transport.media.memory_files import find_sharing_obstacle
from decentral.runtime.transport.media.shared_slots import REMOVED, MappedSlot, OwnSlot

_NOTIFICATION = Struct("<IIQ")  # slot, the reader's flag, bytes of the frame
_LONGEST_NOTE = 16
_EMPTY_NOTIFICATION = _NOTIFICATION.pack(0, 0, 0)
_NOTIFICATION_SPACE = 1024  # the most that one notification takes of a socket's buffer; a send waits if that is full
_FILE = Struct("i")
_FILE_SPACE = socket.CMSG_LEN(_FILE.size)
_NO_WAIT = int(socket.MSG_DONTWAIT)
_LONGEST_POLL_S = 2e6  # milliseconds must fit 31 bits
_ACCEPT_SLICE_S = 0.1  # how often a listener checks whether to go on waiting
_SMALLEST_MESSAGE_BYTES = 1 << 10  # the frames of `send_and_wait` have few sizes, since pools keep them by size
_KEPT = 4
"""Pushed frames that a neighbor may keep: one that it reads, one unread, and two in flight."""
_LEAST_ASIDE_BYTES = 1 << 16
_HELLO = Struct("<16sI")  # the secret, the caller's node
_CREDENTIALS = Struct("iII")  # process, user, group
NO_DOMAIN = "-"
"""What a process that cannot share memory publishes in place of its `memory_domain` and its listener's address."""


def memory_domain() -> str | None:
    """Return a text that is equal in two processes exactly if shared memory can link them; None if this one has none.

    The two processes need the same kernel, network namespace (for the sockets' names) and user.
    """
    if find_sharing_obstacle() is not None:
        return None
    try:
        with open("/proc/sys/kernel/random/boot_id") as boot:
            return f"{boot.read().strip()}/{os.stat('/proc/self/ns/net').st_ino}/{os.getuid()}"
    except OSError:
        return None


class SharedFramePool(FramePool):
    """Outgoing frames of a node, in slots that its neighbors map; /proc/PID/maps shows their memory files by `name`."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._lock = Lock()  # another thread sends to a neighbor that rejoins
        self._created = 0  # slots so far, which gives the next slot's number
        self._readers: set[int] = set()  # the indices of the open links' flags
        self._slots: list[OwnSlot] = []
        self._by_address: dict[int, OwnSlot] = {}

    def add_reader(self) -> int:
        """Register a new link, and return the index of its flag in every slot."""
        with self._lock:
            reader = next(index for index in range(REMOVED) if index not in self._readers)
            self._readers.add(reader)
            return reader

    def acquire(self, size: int) -> Tensor:
        return self.take_slot(size).frame

    def acquire_payload(self, header: Header, like: Payload) -> Payload:
        """Acquire a frame for a message with this header, and return the memory of its payload."""
        return self.take_slot(header.frame_bytes).view_payload(header, like)

    def take_slot(self, size: int) -> OwnSlot:
        """Return a slot for a frame of `size` bytes: a slot that all readers have released, or else a new slot."""
        with self._lock:
            for slot in self._slots:
                if slot.size == size and slot.is_free:
                    slot.take()
                    return slot
            slot = OwnSlot(self._created, size, self._name)
            self._created += 1
            self._slots.append(slot)
            self._by_address[slot.frame.data_ptr()] = slot
            return slot

    def write_frame(self, frame: Tensor, header: Header, payload: Payload) -> None:
        if (slot := self._by_address.get(frame.data_ptr())) is None:  # the pool is closed
            super().write_frame(frame, header, payload)
            return
        slot.write_header(header)
        copy_payload(slot.view_payload(header, payload), payload)

    def find_frame(self, x: Tensor) -> Tensor | None:
        slot = self._by_address.get(x.data_ptr() - HEADER_BYTES)
        return slot.frame if slot is not None and slot.size == HEADER_BYTES + padded_size(x.nbytes) else None

    def release(self, frame: Tensor) -> None:
        with self._lock:
            if (slot := self._by_address.get(frame.data_ptr())) is None:  # the pool is closed
                return
            slot.taken = False
            if slot.is_abandoned:
                self._remove(slot)

    def remove_reader(self, reader: int) -> None:
        """Unregister a closed link. Slots that its neighbor has not released are never reused: it may yet read them."""
        with self._lock:
            self._readers.discard(reader)
            for slot in [*self._slots]:
                if reader in slot.readers and not slot.flags[reader]:
                    slot.is_abandoned = True
                    if not slot.taken:
                        self._remove(slot)

    def _remove(self, slot: OwnSlot) -> None:
        """Drop a slot from the pool, and set the flags by which neighbors know that they can unmap it."""
        for flag in (REMOVED, *(self._readers - {*slot.readers})):
            slot.flags[flag] = 1
        self._slots.remove(slot)
        del self._by_address[slot.frame.data_ptr()]
        os.close(slot.file)

    def slot_of(self, frame: Tensor) -> OwnSlot:
        """Return the slot that contains a frame of this pool."""
        return self._by_address[frame.data_ptr()]

    def count_unreleased(self, reader: int) -> int:
        """Count the frames that a neighbor was sent and has not released."""
        return sum(reader in slot.readers and not slot.flags[reader] for slot in self._slots)

    def close(self) -> None:
        for slot in self._slots:
            os.close(slot.file)
        self._slots.clear()
        self._by_address.clear()


class SharedLink(Link):
    """A link to a neighbor on the same host.

    Args:
        connection: connected SEQPACKET Unix socket to the neighbor.
        frame_pool: this node's pool, whose frames the neighbor reads in place.

    Attributes:
        note: a few bytes that the notifications of all further frames carry to the neighbor.
        notes: those that have arrived, oldest first. Whoever has the neighbor send notes takes them from here.
        waits_actively: whether a wait with a deadline begins with `wait_actively`.
    """

    name = "shared memory"

    def __init__(self, connection: socket.socket, frame_pool: SharedFramePool) -> None:
        self._connection = close_in_forks(connection)
        self.frame_pool = frame_pool
        self.note = b""
        self.notes: deque[bytes] = deque()
        self.waits_actively = True
        self._reader = frame_pool.add_reader()
        # Another thread may close the link. The descriptor's number must not be reused under a call that has it.
        self._sending = Lock()
        self._receiving = Lock()
        self._shared_slots: set[int] = set()  # numbers of this node's slots whose file the neighbor has
        self._slots: dict[int, MappedSlot] = {}  # the neighbor's slots, by number
        self._unreleased: dict[int, tuple[MappedSlot, int]] = {}  # by a frame's address: its slot, and this end's flag
        # A timeout of the socket's own would cost two more system calls for each frame, and one for each notification.
        connection.settimeout(None)
        self._poll = poll()
        self._poll.register(connection, POLLIN)
        self._has_notification = partial(self._poll.poll, 0)
        self._arrived: dict[int, Tensor | None] = {}  # frames by exchange, not waited for yet
        self._started = 0  # exchanges begun
        self._taken = 0  # notifications received

    def start_exchange(self, outgoing: Tensor | None, incoming: int, overlapped: bool) -> Finish:  # noqa: ARG002  transfers need no calls to progress
        self.announce(None if outgoing is None else self.frame_pool.slot_of(outgoing))
        self._started += 1
        return partial(self._finish, self._started - 1, incoming)

    def announce(self, slot: OwnSlot | None, flags: int = _NO_WAIT) -> None:
        """Notify the neighbor of the frame in a slot, or with None, that the node sends no frame in this exchange."""
        try:
            with self._sending:
                if slot is None:
                    self._connection.send(_EMPTY_NOTIFICATION, flags)
                    return
                notification = _NOTIFICATION.pack(slot.number, self._reader, slot.size) + self.note
                if slot.number in self._shared_slots:
                    self._connection.send(notification, flags)
                else:
                    socket.send_fds(self._connection, [notification], [slot.file])
                    self._shared_slots.add(slot.number)
                slot.readers.append(self._reader)
        except OSError as error:
            raise BrokenLinkError(describe_socket_error(error)) from error

    def deepen(self, size: int, depth: int) -> None:  # noqa: ARG002
        option = (socket.SOL_SOCKET, socket.SO_SNDBUF)
        needed = (depth + 1) * _NOTIFICATION_SPACE
        with suppress(OSError):  # the link is closed
            self._connection.setsockopt(*option, max(needed, self._connection.getsockopt(*option)))
            space = self._connection.getsockopt(*option)
            if space < needed:
                raise ConfigError(
                    f"found up to {depth} messages in flight on a shared-memory link, which holds at most "
                    f"{space // _NOTIFICATION_SPACE - 1}; use a smaller window, or transport: gloo"
                )

    def send(self, frame: Tensor) -> None:
        self.announce(self.frame_pool.slot_of(frame), 0)

    def send_and_wait(self, message: bytearray) -> None:
        size = _SMALLEST_MESSAGE_BYTES
        while size < len(message):
            size *= 4
        frame = self.frame_pool.acquire(size)
        frame.numpy().data[: len(message)] = message
        self.send(frame)
        self.frame_pool.release(frame)

    def send_aside(self, numbers: Tensor) -> Wait:
        slot = self.frame_pool.take_slot(_fit_slot(numbers))
        slot.frame[: numbers.nbytes].view(numbers.dtype).copy_(numbers)
        self.announce(slot, 0)
        self.frame_pool.release(slot.frame)
        return lambda _: None

    def receive_aside(self, numbers: Tensor) -> Wait:
        return partial(self._copy_aside, numbers)

    def _copy_aside(self, numbers: Tensor, timeout_s: float) -> None:
        slot, reader = self.receive_slot(monotonic() + timeout_s)
        if slot is None or len(slot.frame) != _fit_slot(numbers):
            raise WrongSizeError(0 if slot is None else len(slot.frame), _fit_slot(numbers))
        numbers.copy_(slot.frame[: numbers.nbytes].view(numbers.dtype))
        slot.flags[reader] = 1

    def has_room(self) -> bool:
        return self.frame_pool.count_unreleased(self._reader) < _KEPT

    def receive(self, size: int) -> Tensor:
        frame = self._receive_frame(None)
        if frame is None or frame.numel() > size:
            raise WrongSizeError(0 if frame is None else frame.numel(), size)
        return frame

    def _finish(self, exchange: int, incoming: int, timeout_s: float) -> Tensor | None:
        deadline = monotonic() + timeout_s
        while exchange not in self._arrived:
            self._arrived[self._taken] = self._receive_frame(deadline)
            self._taken += 1
        frame = self._arrived.pop(exchange)
        received_bytes = 0 if frame is None else frame.numel()
        if received_bytes != incoming:
            raise WrongSizeError(received_bytes, incoming)
        return frame

    def _receive_frame(self, deadline: float | None) -> Tensor | None:
        slot, reader = self.receive_slot(deadline)
        if slot is None:
            return None
        self._unreleased[slot.address] = slot, reader
        return slot.frame

    def receive_slot(self, deadline: float | None) -> tuple[MappedSlot | None, int]:
        """Wait for the next notification; return its slot, or None, and the index of the flag that releases the slot.

        Args:
            deadline: by `time.monotonic`; None to sleep as long as it takes.
        """
        try:
            with self._receiving:
                notification, ancillary = self._receive_notification(deadline)
        except OSError as error:
            raise BrokenLinkError(describe_socket_error(error)) from error
        if len(notification) < _NOTIFICATION.size:
            raise BrokenLinkError(CLOSED)
        number, reader, size = _NOTIFICATION.unpack_from(notification)
        if note := notification[_NOTIFICATION.size :]:
            self.notes.append(note)
        if not size:
            return None, reader
        if ancillary:  # a new slot; those that the neighbor has removed are unmapped now
            self._slots = {
                key: slot for key, slot in self._slots.items() if not (slot.flags[REMOVED] and slot.flags[reader])
            }
            _, _, packed_file = ancillary[0]
            (file,) = _FILE.unpack_from(packed_file)
            self._slots[number] = MappedSlot.receive(file, size)
        if (slot := self._slots.get(number)) is None:
            raise BrokenLinkError("it named memory that it has not shared")
        return slot, reader

    def _receive_notification(self, deadline: float | None) -> tuple[bytes, list[tuple[int, int, bytes]]]:
        """Return the next notification, and the ancillary data with its file descriptor, if one came with it."""
        while True:
            is_open = self._connection.fileno() >= 0  # a closed socket's descriptor may belong to another file by now
            if deadline is not None and is_open and not (self.waits_actively and wait_actively(self._has_notification)):
                left_s = min(max(deadline - monotonic(), 1e-3), _LONGEST_POLL_S)
                if not self._poll.poll(1e3 * left_s):
                    raise TimeoutError
            try:
                return self._connection.recvmsg(_NOTIFICATION.size + _LONGEST_NOTE, _FILE_SPACE)[:2]
            except ConnectionResetError:
                continue  # raised once if the neighbor ended with unread notifications; those it sent are still there

    def read(self, frame: Tensor, expected: Header, like: Payload) -> Payload:
        if (unreleased := self._unreleased.get(frame.data_ptr())) is None:  # the link is closed
            return super().read(frame, expected, like)
        slot, _ = unreleased
        check_header(slot.read_header(), expected)
        return slot.view_payload(expected, like)

    def release(self, frame: Tensor) -> None:
        if (unreleased := self._unreleased.pop(frame.data_ptr(), None)) is not None:  # unless the link is closed
            slot, reader = unreleased
            slot.flags[reader] = 1

    def close(self) -> None:
        with suppress(OSError):  # the neighbor may be gone; a reader thread that sleeps in the socket wakes
            self._connection.shutdown(socket.SHUT_RDWR)
        with self._sending, self._receiving:
            if self._connection.fileno() >= 0:
                self._connection.close()
                self.frame_pool.remove_reader(self._reader)
        self._slots = {}
        self._unreleased.clear()
        self._arrived.clear()


def _fit_slot(numbers: Tensor) -> int:
    """Return the bytes of the slot for a tensor without a header. Sizes are few, since each slot takes a file."""
    return max(1 << (numbers.nbytes - 1).bit_length(), _LEAST_ASIDE_BYTES)


def describe_socket_error(error: OSError) -> str:
    """Describe in a few words how a connection within a host failed."""
    if isinstance(error, TimeoutError | BlockingIOError):
        return NO_ANSWER
    if isinstance(error, BrokenPipeError | ConnectionError) or error.errno == errno.EBADF:
        return CLOSED
    return error.strerror or str(error)


class LocalListener:
    """Accepts neighbors of this host, at a socket of the abstract namespace, which has no file."""

    def __init__(self) -> None:
        self._secret = secrets.token_bytes(16)
        self._name = f"decentral-{uuid4().hex}"
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.bind(f"\0{self._name}")
        self._listener.listen(socket.SOMAXCONN)

    @property
    def address(self) -> str:
        """Name of the socket, and the secret that a neighbor needs to connect."""
        return f"{self._name}:{self._secret.hex()}"

    @staticmethod
    def connect(address: str, node: int) -> socket.socket:
        """Connect to the listener at an address, as the neighbor `node`; raises OSError if there is none."""
        name, _, secret = address.partition(":")
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            connection.connect(f"\0{name}")
            connection.send(_HELLO.pack(bytes.fromhex(secret), node))
        except OSError:
            connection.close()
            raise
        return connection

    def accept(self, timeout_s: float, is_over: Callable[[], bool] = lambda: False) -> tuple[int, socket.socket]:
        """Accept the next neighbor that knows the secret; return its number and the connection.

        Raises:
            TimeoutError: no neighbor connected in time, or before `is_over` returned True.
        """
        deadline = monotonic() + timeout_s
        self._listener.settimeout(_ACCEPT_SLICE_S)
        while True:
            try:
                connection, _ = self._listener.accept()
            except TimeoutError:
                pass
            else:
                connection.settimeout(max(deadline - monotonic(), 1e-3))
                if (node := self._identify(connection)) is not None:
                    return node, connection
                connection.close()
            if is_over() or monotonic() > deadline:
                raise TimeoutError("timed out")

    def _identify(self, connection: socket.socket) -> int | None:
        """Return the number of the neighbor that calls, or None if it is another user or lacks the secret."""
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        _, user, _ = _CREDENTIALS.unpack(credentials)
        if user != os.geteuid():  # other users can read the secret in the store too
            return None
        hello = connection.recv(_HELLO.size)
        if len(hello) != _HELLO.size:
            return None
        secret, node = _HELLO.unpack(hello)
        return int(node) if secrets.compare_digest(secret, self._secret) else None

    def close(self) -> None:
        self._listener.close()


def connect_locally(
    connections: dict[int, socket.socket],
    node: int,
    addresses: Mapping[int, str],
    listener: LocalListener,
    deadline: float,
) -> None:
    """Connect to each node in `addresses`, and add the sockets to `connections`. Of two nodes, the higher one calls.

    Raises:
        OSError: a node could not be connected; `connections` then shows which nodes were.
    """
    for other, address in addresses.items():
        if other < node:
            connections[other] = LocalListener.connect(address, node)
    while addresses.keys() - connections.keys():
        caller, connection = listener.accept(deadline - monotonic())
        connections[caller] = connection
