"""The gate: a process that holds a store's port, and lets in only this user and those who prove the job's secret.

torch's server accepts anybody, and takes no socket but one of TCP. So it listens at a hidden loopback address, where
Linux drops every segment that lacks a signature (RFC 2385), and only the gate has the key to that signature.

A connection of another user or host gets a greeting with a challenge, and must answer with its HMAC. After that, the
gate copies bytes. It is a process and not a thread, so that the store answers while a rank holds Python's lock.

The process runs this file as a program. To start within milliseconds, the file imports only the standard library.
"""

import hmac
import os
import resource
import select
import signal
import socket
import sys
from contextlib import suppress
from struct import Struct
from threading import Thread
from time import sleep

MAGIC = b"decentral store"
KEY_BYTES = 32
GREETING = Struct(f"<{len(MAGIC)}s?32s{KEY_BYTES}s")  # magic, whether the user has set a secret, salt, challenge
ADMITTED = b"\x01"
_SETTINGS = Struct(f"<?32s{KEY_BYTES}s{KEY_BYTES}s")  # as in the greeting, then the keys of proofs and of segments
_IGNORED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)  # Slurm sends them to all
_PROOF_S = 15.0
_PAUSE_S = 0.1
CHUNK_BYTES = 1 << 16

# From Linux's headers tcp.h, netlink.h and inet_diag.h.
_TCP_MD5SIG_EXT = 32
_TCP_MD5SIG_FLAG_PREFIX = 1
_SIGNATURE = Struct("=H126xBxH4x80s")  # family, flags, the key's length, key; a prefix of length 0 covers all peers
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_TCP_LISTEN = 10
_NO_COOKIE = -1
_QUERY = Struct("=IHH8xBB6xHH16s16sIq")  # size, type, flags, family, protocol, ports, hosts, interface, cookie
_ANSWER = Struct("=4xH11xB62xII")  # type, state, user, inode


def sign_segments(connection: socket.socket, key: bytes) -> None:
    """Make a socket sign what it sends, and drop what is not signed; raises OSError where the system cannot."""
    signature = _SIGNATURE.pack(socket.AF_INET, _TCP_MD5SIG_FLAG_PREFIX, len(key), key)
    connection.setsockopt(socket.IPPROTO_TCP, _TCP_MD5SIG_EXT, signature)


def is_from_own_user(connection: socket.socket) -> bool:
    """Whether a process of this user on this host holds the other end of an accepted connection.

    Raises:
        OSError: the connection has been reset, or the system is not Linux.
    """
    if sys.platform != "linux":
        raise OSError("only Linux tells the user of a connection")
    family = connection.family
    ends = connection.getpeername(), connection.getsockname()
    ports = [socket.htons(end[1]) for end in ends]
    hosts = [socket.inet_pton(family, end[0].partition("%")[0]) for end in ends]
    interface = ends[0][3] if family == socket.AF_INET6 else 0
    header = _QUERY.size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(_QUERY.pack(*header, family, socket.IPPROTO_TCP, *ports, *hosts, interface, _NO_COOKIE))
        answer = kernel.recv(CHUNK_BYTES).ljust(_ANSWER.size)
    kind, state, user, inode = _ANSWER.unpack_from(answer)
    # For an end on another host, Linux may name a listener with its port. A closed socket has no inode, and is root's.
    return bool(kind == _SOCK_DIAG_BY_FAMILY and state != _TCP_LISTEN and inode and user == os.geteuid())


def compute_proof(key: bytes, challenge: bytes) -> bytes:
    """Return the answer to a gate's challenge."""
    return hmac.digest(key, MAGIC + challenge, "sha256")


def read_up_to(connection: socket.socket, size: int) -> bytes:
    """Return the next `size` bytes of a connection, or fewer if it closes."""
    content = b""
    while len(content) < size and (more := connection.recv(size - len(content))):
        content += more
    return content


def pack_settings(has_secret: bool, salt: bytes, proof_key: bytes, segment_key: bytes) -> bytes:
    """Return what the gate's process reads from its standard input."""
    return _SETTINGS.pack(has_secret, salt, proof_key, segment_key)


class _Gate:
    """Serves a store's port until the store ends, which the idle connection `sentinel` shows."""

    def __init__(self, listener: socket.socket, sentinel: socket.socket, settings: bytes) -> None:
        self._listener = listener
        self._sentinel = sentinel
        self._store_address = sentinel.getpeername()
        self._has_secret, self._salt, self._proof_key, self._segment_key = _SETTINGS.unpack(settings)
        # One thread copies for all connections, of which a large job has thousands. A socket closes when it has left
        # this table, in both of its roles.
        self._directions: dict[int, tuple[socket.socket, socket.socket]] = {}  # source and target, by the source
        self._readable = select.epoll()

    def run(self) -> None:
        """Return when the store has ended, and its last answers have been passed on."""
        Thread(target=self._accept, daemon=True).start()
        self._readable.register(self._sentinel, select.EPOLLIN)
        is_open = True
        while is_open or self._directions:
            for descriptor, _ in self._readable.poll():
                if descriptor != self._sentinel.fileno():
                    self._copy(*self._directions[descriptor])
                    continue
                is_open = False
                self._readable.unregister(self._sentinel)
                with suppress(OSError):  # the store's process may have done so
                    self._listener.shutdown(socket.SHUT_RDWR)

    def _copy(self, source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            if chunk := source.recv(CHUNK_BYTES):
                with suppress(BlockingIOError):
                    chunk = chunk[target.send(chunk, socket.MSG_DONTWAIT) :]
                if chunk:  # a slow or frozen reader must hold up nobody else
                    self._readable.unregister(source)
                    Thread(target=self._send_rest, args=(source, target, chunk), daemon=True).start()
                return
        self._readable.unregister(source)
        del self._directions[source.fileno()]
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def _send_rest(self, source: socket.socket, target: socket.socket, rest: bytes) -> None:
        with suppress(OSError):
            target.sendall(rest)
        self._readable.register(source, select.EPOLLIN)

    def _accept(self) -> None:
        while True:
            try:
                Thread(target=self._admit, args=(self._listener.accept()[0],), daemon=True).start()
            except (OSError, RuntimeError):  # a flood has used up files or threads
                sleep(_PAUSE_S)

    def _admit(self, client: socket.socket) -> None:
        with suppress(OSError):
            if not is_from_own_user(client) and not self._proves_secret(client):
                return
            store = socket.socket()
            sign_segments(store, self._segment_key)
            store.connect(self._store_address)
            for connection in (client, store):
                connection.settimeout(None)
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for source, target in ((client, store), (store, client)):
                self._directions[source.fileno()] = source, target
                self._readable.register(source, select.EPOLLIN)

    def _proves_secret(self, client: socket.socket) -> bool:
        challenge = os.urandom(KEY_BYTES)
        client.settimeout(_PROOF_S)
        client.sendall(GREETING.pack(MAGIC, self._has_secret, self._salt, challenge))
        if not hmac.compare_digest(read_up_to(client, KEY_BYTES), compute_proof(self._proof_key, challenge)):
            return False
        client.sendall(ADMITTED)
        return True


def _main(listener_descriptor: int, sentinel_descriptor: int) -> None:
    for number in _IGNORED_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    listener = socket.socket(fileno=listener_descriptor)
    listener.setblocking(True)
    gate = _Gate(listener, socket.socket(fileno=sentinel_descriptor), sys.stdin.buffer.read())
    if os.fork():  # The starter learns that the gate runs, and is left with no child to wait for.
        os._exit(0)
    gate.run()


if __name__ == "__main__":
    _main(*map(int, sys.argv[1:]))
