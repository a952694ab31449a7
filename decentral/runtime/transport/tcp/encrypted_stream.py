"""Messages between two processes, encrypted and authenticated by AES-GCM, over one TCP connection or several.

The bytes of a direction are cut into records: a length, the ciphertext and its tag. A record's nonce is its number, so
a record that is altered, repeated, dropped or moved fails to decrypt. Each direction has a random key, which has
travelled over TLS. After 64 GiB, HKDF derives the next key.

Over a long distance, one connection's rate is limited by its buffer. So records go to the connections in turn, and the
reader takes them in the same order. All calls block, and release Python's lock while they copy, encrypt or wait.

That is why tensors do not travel over TLS: Python's `ssl` takes the lock for every 16 kB, and a training loop holds it
for milliseconds at a time.
"""

import fcntl
import socket
import sys
import termios
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from struct import Struct
from struct import error as StructError  # noqa: N812
from threading import Lock
from typing import NamedTuple

from decentral.runtime.transport.forks import close_in_forks
from decentral.runtime.transport.links import ALTERED, CLOSED, NO_ANSWER, BrokenLinkError, Sending, WrongSizeError

KEY_BYTES = 16
"""As strong as the exchange of keys in TLS; AES-256 would take a tenth more time."""
RECORD_BYTES = 1 << 20
"""The most bytes of content in one record."""
_TCP_INFO = Struct("=120xQ40xQQ")  # of Linux: tcpi_bytes_acked, tcpi_busy_time and tcpi_rwnd_limited
STRIPE_BYTES = 1 << 18
"""Bytes after which the next connection has its turn."""
REKEY_BYTES = 1 << 36
_COPIED_BYTES = 1 << 16  # messages up to this size share records; larger ones are encrypted where they lie
_TAG_BYTES = 16
_RECORD_SIZE = Struct("<I")
_MESSAGE_SIZE = Struct("<Q")
_WAIT_FOR_ALL = socket.MSG_WAITALL if sys.platform == "linux" else 0  # which can hang on macOS

Buffer = bytes | bytearray | memoryview


class StreamEnd(NamedTuple):
    """One process's sockets and keys of a new stream, from which it builds an `EncryptedStream`."""

    connections: list[socket.socket]
    send_key: bytes
    receive_key: bytes

    def close(self) -> None:
        """Close this process's copies of the connections, if it will not use them."""
        for connection in self.connections:
            connection.close()


class _Direction:
    """One direction of a stream: the connection, cipher and nonce of its next record, which both ends compute alike."""

    def __init__(self, connections: Sequence[socket.socket], key: bytes) -> None:
        from decentral.runtime.transport.tcp.record_cipher import RecordCipher

        self._connections = connections
        self.cipher = RecordCipher(key)
        self.lock = Lock()
        self._fault: BrokenLinkError | None = None
        self._records = 0
        self._turns = 0
        self._bytes_in_turn = 0
        self._bytes_under_key = 0
        self._ciphertext = memoryview(bytearray())

    @property
    def connection(self) -> socket.socket:
        return self._connections[self._turns % len(self._connections)]

    @property
    def nonce(self) -> bytes:
        return self._records.to_bytes(12, "big")

    @contextmanager
    def use(self) -> Iterator[None]:
        """Lock the direction. A failure is final: a reader would lose its place, and a writer would reuse a nonce."""
        with self.lock:
            if self._fault is not None:
                raise self._fault
            try:
                with _raise_as_link_error():
                    yield
            except BaseException as error:
                self._fault = error if isinstance(error, BrokenLinkError) else BrokenLinkError(CLOSED)
                raise

    def get_buffer(self, size: int) -> memoryview:
        """Return `size` bytes of the direction's one buffer for encrypted records, which grows as needed."""
        if len(self._ciphertext) < size:
            self._ciphertext = memoryview(bytearray(size))
        return self._ciphertext[:size]

    def count_record(self, size: int) -> None:
        """Move on to the next record; change the connection and the key when their bytes are used up."""
        self._records += 1
        self._bytes_in_turn += size
        self._bytes_under_key += size + _TAG_BYTES
        if self._bytes_in_turn >= STRIPE_BYTES:
            self._turns += 1
            self._bytes_in_turn = 0
        if self._bytes_under_key >= REKEY_BYTES:
            self.cipher.change_key()
            self._bytes_under_key = 0


class EncryptedStream:
    """One end of a stream. One thread may send while another receives; both raise BrokenLinkError once it has ended.

    Args:
        timeout_s: seconds after which a call without progress fails; None to wait until the stream is closed.
    """

    def __init__(self, end: StreamEnd, timeout_s: float | None = None) -> None:
        self._connections = [close_in_forks(connection) for connection in end.connections]
        for connection in self._connections:
            connection.settimeout(timeout_s)
        self._sending = _Direction(self._connections, end.send_key)
        self._receiving = _Direction(self._connections, end.receive_key)
        self._record_bytes = RECORD_BYTES if len(self._connections) == 1 else STRIPE_BYTES
        self._unread = memoryview(b"")  # the rest of the last record, decrypted

    def send(self, *messages: Buffer) -> None:
        """Send messages; return once the system has taken all of their bytes."""
        with self._sending.use():
            gathered = bytearray()
            for message in messages:
                gathered += _MESSAGE_SIZE.pack(len(message))
                if len(message) <= _COPIED_BYTES:
                    gathered += message
                else:
                    self._write_records(memoryview(gathered))
                    self._write_records(memoryview(message))
                    gathered = bytearray()
            self._write_records(memoryview(gathered))

    def _write_records(self, content: memoryview) -> None:
        direction = self._sending
        for start in range(0, len(content), self._record_bytes):
            plain = content[start : start + self._record_bytes]
            record = direction.get_buffer(_RECORD_SIZE.size + len(plain) + _TAG_BYTES)
            _RECORD_SIZE.pack_into(record, 0, len(plain))
            direction.cipher.encrypt_into(direction.nonce, plain, record[_RECORD_SIZE.size :])
            direction.connection.sendall(record)
            direction.count_record(len(plain))

    def receive_into(self, buffer: memoryview, least_bytes: int = 0) -> int:
        """Write the next message to the start of a buffer, and return its size.

        Raises:
            WrongSizeError: the message is longer than the buffer, or shorter than `least_bytes`; none of it is read.
        """
        with self._receiving.use():
            size = self._read_size(least_bytes, len(buffer))
            self._read(buffer[:size])
        return size

    def receive(self, most_bytes: int) -> bytearray:
        """Return the next message; raise WrongSizeError, before allocating, if it is longer than `most_bytes`."""
        with self._receiving.use():
            message = bytearray(self._read_size(0, most_bytes))
            self._read(memoryview(message))
        return message

    def _read_size(self, least_bytes: int, most_bytes: int) -> int:
        prefix = bytearray(_MESSAGE_SIZE.size)
        self._read(memoryview(prefix))
        size: int = _MESSAGE_SIZE.unpack(prefix)[0]
        if not least_bytes <= size <= most_bytes:
            raise WrongSizeError(size, most_bytes)
        return size

    def _read(self, rest: memoryview) -> None:
        """Fill a buffer with the next decrypted bytes."""
        while rest:
            if self._unread:
                count = min(len(rest), len(self._unread))
                rest[:count] = self._unread[:count]
                self._unread = self._unread[count:]
            else:
                count = self._open_record(rest)
            rest = rest[count:]

    def _open_record(self, target: memoryview) -> int:
        """Decrypt the next record into `target`, and return its size. If it does not fit, keep it and return 0."""
        direction = self._receiving
        prefix = fill_buffer(direction.connection, direction.get_buffer(_RECORD_SIZE.size))
        (size,) = _RECORD_SIZE.unpack(prefix)
        if size > RECORD_BYTES:
            raise BrokenLinkError(ALTERED)
        ciphertext = fill_buffer(direction.connection, direction.get_buffer(size + _TAG_BYTES))
        fits = size <= len(target)
        plain = target[:size] if fits else memoryview(bytearray(size))
        direction.cipher.decrypt_into(direction.nonce, ciphertext, plain)
        if not fits:
            self._unread = plain
        direction.count_record(size)
        return int(size) if fits else 0

    def count_unacknowledged_bytes(self) -> int:
        """Return the sent bytes that have not reached the other host; 0 where the system does not tell."""
        with suppress(OSError, ValueError):
            counts = [fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4)) for connection in self._connections]
            return sum(int.from_bytes(count, sys.byteorder) for count in counts)
        return 0

    def read_sending(self) -> Sending:
        """Return what the stream has sent so far; zeros where the system does not tell."""
        with suppress(AttributeError, OSError, StructError):  # only Linux has these counts
            infos = [each.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size) for each in self._connections]
            counts = [*map(_TCP_INFO.unpack, infos)]
            busy_us = max(busy_us - unread_us for _, busy_us, unread_us in counts)
            return Sending(sum(acknowledged for acknowledged, _, _ in counts), busy_us / 1e6)
        return Sending()

    def close(self) -> None:
        """Close the stream; sends and receives that wait in other threads then raise BrokenLinkError."""
        for connection in self._connections:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        with self._sending.lock, self._receiving.lock:  # a descriptor's number must not be reused under a waiting call
            for connection in self._connections:
                connection.close()


def fill_buffer(connection: socket.socket, buffer: memoryview) -> memoryview:
    """Read from a connection until a buffer is full, and return the buffer; raises OSError if it closes before."""
    rest = buffer
    while rest:
        count = connection.recv_into(rest, 0, _WAIT_FOR_ALL)
        if not count:
            raise ConnectionResetError
        rest = rest[count:]
    return buffer


@contextmanager
def _raise_as_link_error() -> Iterator[None]:
    try:
        yield
    except TimeoutError as error:
        raise BrokenLinkError(NO_ANSWER) from error
    except OSError as error:
        raise BrokenLinkError(CLOSED) from error
