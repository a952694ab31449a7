"""Links over TCP by gloo, torch's library for collectives on the CPU: a process group of two ranks for each edge.

A timeout in gloo closes every connection of its group; in a group of two that is this edge alone (measured with torch
2.13). gloo sends a message only once the other end has posted, that is begun, its receive. So receives are posted
before sends, and the receives of exchanges a round ahead. This is 1.7 times faster on a slow link, where the notice of
a posted receive would otherwise queue behind outgoing data. A direction is posted ahead only after its first message,
so an unused direction takes no memory.

The module also creates gloo's devices and groups for other users, and checks whether a device can use TLS.

Runs with `survive` do not use these links: a group cannot outlive a member, and if a connection breaks in the middle of
a message, gloo keeps waiting for the rest.
"""

import os
import socket
import weakref
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Any

import torch
from torch import Tensor
from torch.distributed import ProcessGroupGloo, Store  # type: ignore[attr-defined]

from decentral.errors import MissingEnvironmentError
from decentral.patches.gloo_groups import UNUSED_TAG, build_gloo_options, receive_nothing
from decentral.patches.gloo_waits import ConnectionWatch
from decentral.runtime.transport.frame_bound import FrameBound
from decentral.runtime.transport.link_errors import LinkErrors
from decentral.runtime.transport.links import (
    CLOSED,
    FOR_EVER_S,
    BrokenLinkError,
    Finish,
    FramePool,
    Link,
    Wait,
    count_posted,
)
from decentral.runtime.transport.media.interfaces import check_interface

_ASIDE_TAG = UNUSED_TAG - 1  # of `send_aside`; the tags of frames are lower
_TRANSPORT_VARIABLE = "GLOO_DEVICE_TRANSPORT"
_TLS = "TCP_TLS"
_NO_TLS = "unsupported gloo device"  # in the error of a build of torch without TLS
INTERFACE_VARIABLE = "GLOO_SOCKET_IFNAME"
GLOO_AT_ADDRESS = "gloo_at_address"
"""Backend of torch's own groups where gloo must listen at another address than its interface's first."""


class GlooLink(Link):
    """One edge as a two-rank gloo group.

    Args:
        store: store in which the two ends find each other, under a prefix for this edge and epoch.
        end: 0 at the lower-numbered node, 1 at the other.
        device: gloo device to listen on.
        timeout_s: seconds to connect.
        largest: size in bytes of the receives that are posted ahead, until a frame needs more; 0 to post none ahead.
        pinned: whether the node copies received frames to a GPU.
    """

    name = "gloo"
    sends_any_memory = True

    def __init__(
        self, store: Store, end: int, device: Any, timeout_s: float, largest: int = 0, pinned: bool = False
    ) -> None:
        self._other = 1 - end
        self._group: Any = create_gloo_group(store, end, 2, device, timeout_s)
        self._watch = ConnectionWatch(partial(receive_nothing, self._group, self._other))
        # Also at exit: a thread that wakes in gloo while Python ends would abort the process.
        self._stop_watching = weakref.finalize(self, self._watch.stop)
        # Both ends track the size of a direction's receives, since the tag of a frame is derived from that size.
        self._incoming = FrameBound(largest)
        self._outgoing = FrameBound(largest)
        self._posts_ahead = largest > 0
        # Each posted receive is kept as its buffer and gloo's work.
        self._ahead: deque[tuple[Tensor, Any]] = deque()  # receives posted before their exchange
        self._outgrown: list[tuple[Tensor, Any]] = []  # posted for smaller frames; gloo cannot cancel them
        self._buffers = FramePool(pinned)
        self._in_use: dict[int, Tensor] = {}  # buffers of the frames in use, by address
        self._posted: deque[tuple[Tensor, Any]] = deque()  # receives that the method `receive` has posted
        self._depth = 1  # how many receives that method keeps posted
        self._message_bound = 0  # their size in bytes, once `deepen` has been called

    def start_exchange(self, outgoing: Tensor | None, incoming: int, overlapped: bool) -> Finish:  # noqa: ARG002  gloo has threads of its own
        if self._incoming.fit(incoming):
            self._outgrown += self._ahead
            self._ahead.clear()
        transfers = []
        buffer = None
        with LinkErrors():
            if incoming:
                buffer, receive = (
                    self._ahead.popleft() if self._ahead else self._post_receive(incoming, self._incoming.nbytes)
                )
                transfers.append(receive)
            if outgoing is not None:
                self._outgoing.fit(outgoing.numel())
                tag = _choose_tag(self._outgoing.nbytes or outgoing.numel())
                transfers.append(self._group.send([outgoing], self._other, tag))
        return partial(self._finish, transfers, buffer, incoming)

    def _post_receive(self, size: int, bound: int = 0) -> tuple[Tensor, Any]:
        """Begin to receive `size` bytes, or any frame of up to `bound` bytes; return the buffer and gloo's work."""
        # A message longer than its buffer would end the process, so the tag is the buffer's size.
        buffer = self._buffers.acquire(max(size, bound))
        return buffer, self._group.recv([buffer], self._other, _choose_tag(bound or size))

    def deepen(self, size: int, depth: int) -> None:
        # A send never waits for its receive, so the receives need only cover the usual traffic of a round trip.
        self._depth = count_posted(size, depth - depth // 3)
        self._message_bound = size

    def send(self, frame: Tensor) -> Wait:
        group = self._get_group()
        with LinkErrors():
            return partial(self._wait, group.send([frame], self._other, _choose_tag(self._message_bound)))

    def receive(self, size: int) -> Tensor:
        self._posts_ahead = False  # reader threads post each receive themselves
        posted = self._posted
        group = self._get_group()
        with LinkErrors():
            while len(posted) < self._depth:
                buffer = self._buffers.acquire(size)
                posted.append((buffer, group.recv([buffer], self._other, _choose_tag(self._message_bound))))
        buffer, receive = posted.popleft()
        self._wait(receive, FOR_EVER_S)
        self._in_use[buffer.data_ptr()] = buffer
        return buffer

    def send_aside(self, numbers: Tensor) -> Wait:
        group = self._get_group()
        with LinkErrors():
            return partial(self._wait, group.send([numbers], self._other, _ASIDE_TAG))

    def receive_aside(self, numbers: Tensor) -> Wait:
        group = self._get_group()
        with LinkErrors():
            return partial(self._wait, group.recv([numbers], self._other, _ASIDE_TAG))

    def _get_group(self) -> Any:
        if (group := self._group) is None:
            raise BrokenLinkError(CLOSED)
        return group

    def _wait(self, transfer: Any, timeout_s: float) -> None:
        with LinkErrors():
            self._watch.wait(transfer, timeout_s)

    def _finish(self, transfers: Sequence[Any], buffer: Tensor | None, size: int, timeout_s: float) -> Tensor | None:
        """Wait for the send and the receive of an exchange; return the received frame, if there is one."""
        deadline = monotonic() + timeout_s
        for transfer in transfers:
            self._wait(transfer, max(deadline - monotonic(), 0.001))
        if buffer is None:
            return None
        self._in_use[buffer.data_ptr()] = buffer
        return buffer[:size]

    def release_and_pause(self, frame: Tensor) -> None:
        if (buffer := self._in_use.pop(frame.data_ptr(), None)) is not None:  # unless the link is closed
            self._buffers.release(buffer)

    def release(self, frame: Tensor) -> None:
        self.release_and_pause(frame)
        if self._posts_ahead and self._group is not None:
            with suppress(RuntimeError):  # the neighbor is gone; the next transfer raises
                self._ahead.append(self._post_receive(0, self._incoming.nbytes))

    def close(self) -> None:
        self._group = None
        self._stop_watching()
        self._ahead.clear()  # a posted receive keeps the connection open
        self._outgrown.clear()
        self._in_use.clear()
        self._buffers.close()
        self._posted = deque()  # a new one, since a reader may be at the old one


def _choose_tag(size: int) -> int:
    """Return the tag of messages whose receives have `size` bytes; gloo matches a send to a receive by the tag."""
    return 1 + size % (_ASIDE_TAG - 1) if size else 0


def create_gloo_group(store: Store, rank: int, size: int, device: Any, timeout_s: float) -> Any:
    """Create a gloo process group outside torch's global registry.

    Args:
        device: a gloo device, or a function that returns one. A device listens at a port, so a job that may never
            need gloo creates the device late.
    """
    options = build_gloo_options(device() if callable(device) else device, timeout_s)
    return ProcessGroupGloo(store, rank, size, options)


def create_gloo_device(interface: str | None, one_machine: bool, address: str = "") -> Any:
    """Create the device that gloo listens on: `interface`, loopback on one machine, or where the host's name leads.

    Args:
        address: one of the interface's addresses; by default its first.

    Raises:
        MissingEnvironmentError: no such interface.
    """
    if address:
        return ProcessGroupGloo.create_device(hostname=address)
    interface = interface or os.environ.get(INTERFACE_VARIABLE, "").split(",")[0] or None
    if interface is not None:
        check_interface(interface)
        return ProcessGroupGloo.create_device(interface=interface)
    if one_machine:
        return ProcessGroupGloo.create_device(hostname="127.0.0.1")
    return ProcessGroupGloo.create_default_device()


def loopback_interface() -> str | None:
    """Return the name of this machine's loopback interface, or None."""
    return next((name for _, name in socket.if_nameindex() if name.startswith("lo")), None)


def check_tls() -> None:
    """Raise MissingEnvironmentError if TLS is asked for and gloo cannot use it."""
    if os.environ.get(_TRANSPORT_VARIABLE) != _TLS:
        return
    fault = _try_device()
    if not fault:
        return
    setting = f"{_TRANSPORT_VARIABLE}={_TLS}"
    if _NO_TLS in fault:
        raise MissingEnvironmentError(
            f"{setting}, but the gloo of torch {torch.__version__} has no TLS; install a torch built with "
            "USE_GLOO_WITH_OPENSSL=1, or unset it and connect the hosts by a VPN"
        )
    raise MissingEnvironmentError(
        f"{setting}, but gloo cannot start TLS ({fault}); name the key and certificate files in "
        f"{_TRANSPORT_VARIABLE}_{_TLS}_PKEY, _CERT and _CA_FILE"
    )


def probe_tls() -> dict[str, bool]:
    """Return whether gloo has TLS, and whether the user has asked for it.

    Call this in a new process: it changes the variable, which torch reads only once.
    """
    requested = os.environ.get(_TRANSPORT_VARIABLE) == _TLS
    os.environ[_TRANSPORT_VARIABLE] = _TLS
    return {"available": _NO_TLS not in _try_device(), "requested": requested}


def _try_device() -> str:
    """Create a gloo device, and return the first line of the error; an empty text if there is none."""
    try:
        create_gloo_device(None, one_machine=True)
    except RuntimeError as error:
        return str(error).splitlines()[0][:160]
    return ""
