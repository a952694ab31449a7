"""Endpoints and streams on loopback, for the tests of one process."""

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from os import urandom
from time import monotonic, sleep

from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.transport.tcp.addresses import LOOPBACK
from decentral.runtime.transport.tcp.encrypted_stream import KEY_BYTES, StreamEnd

PATIENCE_S = 30.0


def wait_until(holds: Callable[[], object]) -> None:
    deadline = monotonic() + PATIENCE_S
    while not holds():
        assert monotonic() < deadline
        sleep(0.005)


def connect_sockets() -> tuple[socket.socket, socket.socket]:
    with socket.create_server((LOOPBACK, 0)) as listener:
        ends = socket.create_connection(listener.getsockname()), listener.accept()[0]
    for end in ends:  # as on the connections of a job; otherwise each request waits for a delayed acknowledgment
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return ends


def connect_ends(connections: int = 1) -> tuple[StreamEnd, StreamEnd]:
    """Return both ends of a new stream."""
    one, other = zip(*(connect_sockets() for _ in range(connections)), strict=True)
    there, back = urandom(KEY_BYTES), urandom(KEY_BYTES)
    return StreamEnd([*one], there, back), StreamEnd([*other], back, there)


@contextmanager
def open_job(*seeds: int) -> Iterator[list[JobStore]]:
    """Provide the first endpoint of a job, and one more for each seed, which joins through that of this number."""
    with ExitStack() as stack:
        members = [stack.enter_context(closing(JobStore.keep("", PATIENCE_S)))]
        for seed in seeds:
            address = members[seed].endpoint.list_addresses()[0]
            members.append(stack.enter_context(closing(JobStore.find(address, "", PATIENCE_S))))
        wait_until(lambda: all(len(member.mesh.reachable) == len(members) for member in members))
        yield members
