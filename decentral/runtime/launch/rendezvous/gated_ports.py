"""Opens the port of a store with a gate in front of it, and leads torch's clients through another host's gate."""

import atexit
import errno
import hmac
import logging
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from secrets import randbelow, token_bytes
from time import monotonic, sleep

from decentral.runtime.events import log_event
from decentral.runtime.launch.rendezvous import store_gate
from decentral.runtime.launch.rendezvous.relay import ANSWER_S, Relay, forward, knows_own_user
from decentral.runtime.launch.rendezvous.store_gate import ADMITTED, GREETING, KEY_BYTES, MAGIC, read_up_to
from decentral.runtime.transport.forks import close_in_forks
from decentral.runtime.transport.job_key import derive_key, get_salt
from decentral.runtime.transport.media.interfaces import find_route
from decentral.runtime.transport.secret import describe_mismatch, find_secret, read_secret
from decentral.runtime.transport.tcp.addresses import LOOPBACK
from decentral.runtime.transport.tcp.listener import WrongSecretError

_RETRY_S = 0.1
_GATES: dict[socket.socket, socket.socket] = {}
"""The listeners of this process's gates, each by an idle connection to its store, which ends with the store."""


def open_port(listening: str | None, port: int) -> socket.socket | None:
    """Open a store's port, and return the socket for torch's server; None if the port is taken.

    Args:
        listening: the address of the port; None for all addresses.
        port: 0 for any free port.
    """
    free_ports()
    is_dual_stack = listening is None and socket.has_dualstack_ipv6()
    host = listening or ""
    family = socket.AF_INET6 if is_dual_stack or ":" in host else socket.AF_INET
    try:
        listener = socket.create_server(
            (host, port), family=family, backlog=socket.SOMAXCONN, dualstack_ipv6=is_dual_stack
        )
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        return None
    if knows_own_user(listening or LOOPBACK):
        with suppress(OSError, subprocess.CalledProcessError):
            return _start_gate(listener)
    if sys.platform == "linux":  # of which sandboxes imitate only a part
        line = "torch's store answers anyone who reaches it, since this kernel lacks TCP_MD5SIG or sock_diag"
        log_event(logging.WARNING, "open_store", line)
    return listener


def _start_gate(listener: socket.socket) -> socket.socket:
    """Hand a listener to a new gate, and return the hidden listener behind it."""
    segment_key = token_bytes(KEY_BYTES)
    salt = get_salt()
    settings = store_gate.pack_settings(read_secret() is not None, salt, _derive_proof_key(salt), segment_key)
    with ExitStack() as on_failure:
        hidden = on_failure.enter_context(socket.socket())
        sentinel = on_failure.enter_context(socket.socket())
        for connection in (hidden, sentinel):
            store_gate.sign_segments(connection, segment_key)
        _listen_beside(hidden, listener)
        sentinel.settimeout(ANSWER_S)
        sentinel.connect(hidden.getsockname())
        sentinel.settimeout(None)
        descriptors = [listener.fileno(), sentinel.fileno()]
        subprocess.run(
            [sys.executable, "-I", "-S", store_gate.__file__, *map(str, descriptors)],
            input=settings,
            stdout=subprocess.DEVNULL,  # a launcher waits for all who hold a rank's output
            stderr=subprocess.DEVNULL,
            pass_fds=descriptors,
            start_new_session=True,
            check=True,
        )
        on_failure.pop_all()
    _GATES[close_in_forks(sentinel)] = close_in_forks(listener)
    return hidden


def _listen_beside(hidden: socket.socket, listener: socket.socket) -> None:
    """Listen at a random loopback address with the port of `listener`, by whose number torch knows its server."""
    host = ".".join(["127", *(str(1 + randbelow(254)) for _ in range(3))])
    hidden.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    for connection in (hidden, listener):  # since `listener` may have the port at all addresses
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    hidden.bind((host, listener.getsockname()[1]))
    hidden.listen(socket.SOMAXCONN)


def free_ports() -> None:
    """Close the ports of this process's stores that have ended. Their gates would do so, but a moment later."""
    for sentinel in list(_GATES):
        if _has_ended(sentinel) and (listener := _GATES.pop(sentinel, None)) is not None:
            with sentinel, listener, suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)


@atexit.register
def _close_copies() -> None:
    """Close this process's copies of the sockets, of which Python would warn. The gates go on with theirs."""
    for connection in [*_GATES, *_GATES.values()]:
        connection.close()


def _has_ended(sentinel: socket.socket) -> bool:
    try:
        sentinel.recv(1, socket.MSG_DONTWAIT)
    except OSError as error:
        return not isinstance(error, BlockingIOError)
    return True


def _derive_proof_key(salt: bytes) -> bytes:
    return hmac.digest(derive_key(find_secret(), salt), b"store gate", "sha256")


def find_relay(host: str, port: int, timeout_s: float) -> Relay | None:
    """Wait until a store's port is open, and return a relay to it; None if torch's client can connect by itself.

    Raises:
        WrongSecretError: the gate has another secret.
        TimeoutError: a program has the port, and does not answer.
        ConnectionError: the port has not opened in time.
    """
    is_gated = _wait_for_port(host, port, timeout_s)
    route = find_route(host)
    if not is_gated and route is not None and route.is_local:
        return None

    def serve(client: socket.socket) -> None:
        # It asks again, since a proxy in front of another host may have answered before the store has started.
        with _dial(host, port, timeout_s, is_gated or _is_challenged(host, port, timeout_s)) as store:
            forward(client, store)

    return Relay(serve)


def _wait_for_port(host: str, port: int, timeout_s: float) -> bool:
    """Return whether a gate asks this process for the secret, and accepts its proof."""
    deadline = monotonic() + timeout_s
    while True:
        try:
            is_gated = _is_challenged(host, port, timeout_s)
            if is_gated:
                _dial(host, port, timeout_s, is_gated).close()
            return is_gated
        except ConnectionError as error:
            if isinstance(error, WrongSecretError) or monotonic() > deadline:
                raise
        sleep(_RETRY_S)


def _connect(host: str, port: int, timeout_s: float) -> socket.socket:
    try:
        connection = close_in_forks(socket.create_connection((host, port), min(timeout_s, ANSWER_S)))
    except OSError as error:  # also for a name that is not known yet, as while the first host boots
        raise ConnectionError(str(error)) from error
    if connection.getsockname() == connection.getpeername():  # TCP may join a socket to itself at a closed port
        connection.close()
        raise ConnectionRefusedError("Connection refused")
    connection.settimeout(timeout_s)
    return connection


def _is_challenged(host: str, port: int, timeout_s: float) -> bool:
    """Whether a gate greets this process. torch's server, which a script may have started there, just hangs up."""
    with _connect(host, port, timeout_s) as probe:
        with suppress(OSError):
            probe.shutdown(socket.SHUT_WR)
        return read_up_to(probe, GREETING.size).startswith(MAGIC)


def _dial(host: str, port: int, timeout_s: float, is_gated: bool) -> socket.socket:
    """Return a connection that leads to a store; prove the secret first if `is_gated`."""
    with ExitStack() as on_failure:
        connection = on_failure.enter_context(_connect(host, port, timeout_s))
        if is_gated:
            greeting = read_up_to(connection, GREETING.size)
            if len(greeting) < GREETING.size:
                raise ConnectionResetError("connection closed")
            _, has_secret, salt, challenge = GREETING.unpack(greeting)
            connection.sendall(store_gate.compute_proof(_derive_proof_key(salt), challenge))
            if connection.recv(1) != ADMITTED:
                raise WrongSecretError(describe_mismatch(job_has_variable=has_secret))
        on_failure.pop_all()
    return connection
