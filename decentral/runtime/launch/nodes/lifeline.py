"""Under `survive`, the processes of a node begin and end together.

Groups of torch and NCCL outlive no member, and a wait in NCCL cannot be ended. So each rank keeps a connection to the
node's first rank, and a thread ends the process as soon as one of these breaks. The other nodes then see all of this
node's links close. Supervisors start all its ranks again, which meet anew, in a store of their own on their host.

A rank that is frozen breaks nothing, and the node's other ranks wait for it, perhaps between two steps. So the
connections also carry heartbeats, and the other ranks leave the job when these end.
"""

import logging
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from queue import Empty, SimpleQueue
from socket import gethostname
from threading import Event, Thread
from time import monotonic, sleep

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.config import Transport
from decentral.errors import LostNeighborError
from decentral.runtime.events import log_event
from decentral.runtime.launch.rendezvous.stores import StoreAddress, connect_to_store, host_store
from decentral.runtime.launch.supervision.supervisor_socket import SOCKET_VARIABLE
from decentral.runtime.transport.links import BrokenLinkError
from decentral.runtime.transport.survival.activity import compute_silence_s
from decentral.runtime.transport.survival.liveness import Liveness
from decentral.runtime.transport.tcp.addresses import LOOPBACK
from decentral.runtime.transport.tcp.calls import Call, Contact, Port
from decentral.runtime.transport.tcp.sealed_stream import SealedStream

ENDED_WITH_NODE = 75
"""Exit code of a rank whose node has lost another rank; only its supervisor sees it."""
NOTICE_S = 2.0
"""Seconds in which a rank notices that another one of its node has died."""
_RETRY_S = 0.1
_MOST_BYTES = 16
_GOODBYE = b"goodbye"
_HEARTBEAT = b"heartbeat"
_SILENCE = b"silence"
_BEATS = 10  # in the time for which a rank may be silent


class Lifeline:
    """Watches the other ranks of a node.

    Args:
        end_process: called once another rank ends without saying goodbye.
        silence_s: for how long a rank may send no heartbeat.

    Attributes:
        on_silence: called by another thread, again and again, while a rank is silent for longer.
    """

    def __init__(self, streams: Sequence[SealedStream], end_process: Callable[[], None], silence_s: float) -> None:
        self.on_silence: Callable[[], None] = lambda: None
        self._streams = streams
        self._end_process = end_process
        self._is_closed = Event()
        self._missed = dict.fromkeys(streams, 0)  # counted in own beats, so that a frozen rank blames no other
        self._departed: set[SealedStream] = set()
        for stream in streams:
            Thread(target=self._watch, args=(stream,), name="decentral lifeline", daemon=True).start()
        self._beating = Thread(target=self._beat, args=(silence_s / _BEATS,), name="decentral lifeline", daemon=True)
        self._beating.start()

    def _watch(self, stream: SealedStream) -> None:
        try:
            while (message := bytes(stream.receive(_MOST_BYTES))) != _GOODBYE:
                self._missed[stream] = 0
                if message == _SILENCE:
                    self.on_silence()
            self._departed.add(stream)
        except BrokenLinkError:
            if not self._is_closed.is_set():
                self._end_process()

    def _beat(self, interval_s: float) -> None:
        """Send heartbeats. Only the first rank hears all others, so it tells them of one that is silent."""
        while not self._is_closed.wait(interval_s):
            present = [stream for stream in self._streams if stream not in self._departed]
            heard = [stream for stream in present if self._missed[stream] < _BEATS]
            if len(heard) < len(present):
                self.on_silence()
            for stream in heard:
                self._missed[stream] += 1
                with suppress(BrokenLinkError):
                    stream.send(_SILENCE if len(heard) < len(present) else _HEARTBEAT)

    def wait_for_loss(self) -> None:
        """Return only if no other rank has died. An error that such a death has caused must not end the whole job."""
        self._is_closed.wait(NOTICE_S)

    def close(self, *, graceful: bool) -> None:
        """Stop watching; unless `graceful`, that ends the node's other ranks."""
        self._is_closed.set()
        self._beating.join()
        for stream in self._streams:
            with closing(stream), suppress(BrokenLinkError):
                if graceful:
                    stream.send(_GOODBYE)


def meet_node(job_store: Store, port: Port, rank: int, count: int, transport: Transport) -> tuple[Store, Lifeline]:
    """Wait for the other processes of this rank's node; return a store for these alone, and their lifeline.

    Args:
        rank: in the job.
        count: of the ranks of a node.

    Raises:
        LostNeighborError: they have not all come in time.
    """
    node, index = divmod(rank, count)
    key = f"nodes/{node}/{gethostname()}"
    timeout_s = transport.connect_timeout_s
    deadline = monotonic() + timeout_s
    try:
        if index == 0:
            store = host_store(StoreAddress(LOOPBACK, LOOPBACK), timeout_s)
            streams = _accept_others(job_store, key, port, count - 1, deadline)
            for stream in streams:
                stream.send(str(store.port).encode())
        else:
            stream, store_port = _call_first(job_store, key, port, index, deadline)
            store = connect_to_store(LOOPBACK, store_port, timeout_s)
            streams = [stream]
    except (Empty, TimeoutError) as error:
        raise LostNeighborError(
            f"rank {index} of node {node} waited {timeout_s:g} s for the node's other ranks; with `survive`, all "
            f"{count} must run on one host, here {gethostname()}"
        ) from error

    def end_process() -> None:
        with suppress(RuntimeError):
            Liveness(job_store).declare_dead(rank)
        if SOCKET_VARIABLE not in os.environ:  # a supervisor says so itself
            log_event(logging.WARNING, "node_lost_rank", f"node {node} has lost a rank, so its rank {index} ends too")
        with suppress(OSError, ValueError):
            sys.stdout.flush()
        os._exit(ENDED_WITH_NODE)

    return store, Lifeline(streams, end_process, compute_silence_s(transport))


def _accept_others(job_store: Store, key: str, port: Port, count: int, deadline: float) -> list[SealedStream]:
    """Return a stream to each other rank. The line is closed afterwards, so no later process can reach this one."""
    calls: SimpleQueue[Call] = SimpleQueue()
    streams: dict[int, SealedStream] = {}
    line = port.listen(calls.put)
    try:
        job_store.set(key, line.contact.to_text())
        while len(streams) < count:
            call = calls.get(timeout=max(deadline - monotonic(), 0))
            streams[call.words[0]] = SealedStream(call.ends[0])
    finally:
        line.close()
    return [*streams.values()]


def _call_first(job_store: Store, key: str, port: Port, index: int, deadline: float) -> tuple[SealedStream, int]:
    """Return a stream to the first rank, and the port of its store. The key may still name an earlier process."""
    while monotonic() < deadline:
        with suppress(ConnectionError, BrokenLinkError):
            if job_store.check([key]):
                stream = SealedStream(port.call(Contact.from_text(job_store.get(key)), [index], [False])[0])
                return stream, int(stream.receive(_MOST_BYTES))
        sleep(_RETRY_S)
    raise TimeoutError
