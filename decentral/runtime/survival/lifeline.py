"""Makes the ranks of one node begin and end together, in a job with `survive`.

A process group of torch or NCCL does not survive the loss of a member, and a wait in NCCL cannot be interrupted. So
each rank keeps a connection to the node's first rank, and a background thread ends the process as soon as a connection
breaks. The other nodes then see all of this node's links close. Supervisors start all its ranks again, and the new
processes meet in a store of their own on their host.

A frozen rank breaks no connection, and the node's other ranks would wait for it, perhaps between two steps. So the
connections also carry heartbeats. When these stop, the other ranks do not end their processes. They call
`Lifeline.on_silence`, which `building.py` sets to a function that makes the node leave the run.

`launch/nodes/forming.py` calls `meet_node` once in each rank that joins a job whose nodes have several ranks.
"""

import logging
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from queue import Empty, SimpleQueue
from secrets import token_bytes
from socket import gethostname
from threading import Event, Thread
from time import monotonic, sleep

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.config import Transport
from decentral.errors import LostNeighborError
from decentral.runtime.events import log_event
from decentral.runtime.launch.launchers.detection import SOCKET_VARIABLE
from decentral.runtime.launch.rendezvous.stores import StoreAddress, connect_to_store, host_store
from decentral.runtime.survival.protocol.activity import compute_silence_s
from decentral.runtime.survival.protocol.liveness import Liveness, announce_ranks_per_node
from decentral.runtime.transport.links import BrokenLinkError
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.store.signed_store import SignedStore
from decentral.runtime.transport.tcp.addresses import LOOPBACK
from decentral.runtime.transport.tcp.calls import Call, Contact, Port
from decentral.runtime.transport.tcp.encrypted_stream import EncryptedStream
from decentral.runtime.vital_threads import make_vital

ENDED_WITH_NODE = 75
"""Exit code of a rank whose node has lost another rank; only its supervisor sees it."""
NOTICE_S = 2.0
"""Seconds in which a rank notices that another one of its node has died."""
_RETRY_S = 0.1
_MAX_MESSAGE_BYTES = 64
_KEY_BYTES = 32  # of the node's store, whose port other users of the host can reach
_GOODBYE = b"goodbye"
_HEARTBEAT = b"heartbeat"
_SILENCE = b"silence"  # a heartbeat that also says that another rank is silent
_MAX_MISSED_BEATS = 10  # heartbeats that are sent in the time for which a rank may be silent


class Lifeline:
    """Watches the other ranks of this node from background threads, which start at once.

    Args:
        streams: the first rank's connections to all other ranks, or another rank's one connection to the first.
        end_process: called when another rank ends without saying goodbye.
        silence_s: seconds without a heartbeat after which a rank counts as silent.

    Attributes:
        on_silence: called repeatedly, from a background thread, for as long as a rank is silent.
    """

    def __init__(self, streams: Sequence[EncryptedStream], end_process: Callable[[], None], silence_s: float) -> None:
        self.on_silence: Callable[[], None] = lambda: None
        self._streams = streams
        self._end_process = end_process
        self._is_closed = Event()
        # Silence is counted in this rank's heartbeats, not in seconds, so that a rank that was frozen blames no other.
        self._missed_beats = dict.fromkeys(streams, 0)
        self._departed: set[EncryptedStream] = set()  # streams whose rank has said goodbye
        for stream in streams:
            Thread(target=make_vital(self._receive), args=(stream,), name="decentral lifeline", daemon=True).start()
        interval_s = silence_s / _MAX_MISSED_BEATS
        self._heartbeat_thread = Thread(
            target=make_vital(self._send_heartbeats), args=(interval_s,), name="decentral lifeline", daemon=True
        )
        self._heartbeat_thread.start()

    def _receive(self, stream: EncryptedStream) -> None:
        """Receive one rank's heartbeats until it says goodbye. End this process if the connection breaks first."""
        try:
            while (message := bytes(stream.receive(_MAX_MESSAGE_BYTES))) != _GOODBYE:
                self._missed_beats[stream] = 0
                if message == _SILENCE:
                    self.on_silence()
            self._departed.add(stream)
        except BrokenLinkError:
            if not self._is_closed.is_set():
                self._end_process()

    def _send_heartbeats(self, interval_s: float) -> None:
        """Send heartbeats until closed. Only the first rank hears all others, so it tells them of a silent rank."""
        while not self._is_closed.wait(interval_s):
            present = [stream for stream in self._streams if stream not in self._departed]
            heard = [stream for stream in present if self._missed_beats[stream] < _MAX_MISSED_BEATS]
            is_any_silent = len(heard) < len(present)
            if is_any_silent:
                self.on_silence()
            for stream in heard:
                self._missed_beats[stream] += 1
                with suppress(BrokenLinkError):  # `_receive` notices it too
                    stream.send(_SILENCE if is_any_silent else _HEARTBEAT)

    def wait_for_loss(self) -> None:
        """Wait long enough for the lifeline to end this process, in case another rank of the node has died.

        Call this before raising an error of the node's collectives. If a rank's death caused the error, only this node
        must end, and not the whole job.
        """
        self._is_closed.wait(NOTICE_S)

    def close(self, *, graceful: bool) -> None:
        """Stop watching and close the connections. Unless `graceful`, the node's other ranks then end as well."""
        self._is_closed.set()
        self._heartbeat_thread.join()
        for stream in self._streams:
            with closing(stream), suppress(BrokenLinkError):
                if graceful:
                    stream.send(_GOODBYE)


def meet_node(job_store: Store, port: Port, rank: int, count: int, transport: Transport) -> tuple[Store, Lifeline]:
    """Wait for the other ranks of this node, and return a store that only they share, and their lifeline.

    Args:
        job_store: the store of the whole job, in which the node's first rank publishes how it can be called.
        port: this rank's means to take and make calls over TCP; it is not a port number.
        rank: number of this rank in the job.
        count: number of ranks in a node.

    Raises:
        LostNeighborError: the other ranks have not all come in time.
    """
    announce_ranks_per_node(job_store, count)
    node, index = divmod(rank, count)
    key = f"nodes/{node}/{gethostname()}"
    timeout_s = transport.connect_timeout_s
    deadline = monotonic() + timeout_s
    try:
        if index == 0:
            store = host_store(StoreAddress(LOOPBACK, LOOPBACK), timeout_s)
            store_key = token_bytes(_KEY_BYTES)
            streams = _accept_others(job_store, key, port, count - 1, deadline)
            for stream in streams:
                stream.send(store_key + str(store.port).encode())
        else:
            stream, answer = _call_first(job_store, key, port, index, deadline)
            store_key = answer[:_KEY_BYTES]
            store = connect_to_store(LOOPBACK, int(answer[_KEY_BYTES:]), timeout_s)
            streams = [stream]
    except (Empty, TimeoutError) as error:
        raise LostNeighborError(
            f"rank {index} of node {node} waited {timeout_s:g} s for the node's other ranks; with `survive`, all "
            f"{count} must run on one host, here {gethostname()}"
        ) from error

    def end_process() -> None:
        with suppress(StoreError):  # the store may be gone
            Liveness(job_store).declare_dead(rank)
        if SOCKET_VARIABLE not in os.environ:  # a supervisor logs the loss itself
            log_event(
                logging.WARNING,
                "node_lost_rank",
                f"another rank of node {node} has failed, so its rank {index} stops too",
            )
        with suppress(OSError, ValueError):
            sys.stdout.flush()
        os._exit(ENDED_WITH_NODE)

    return SignedStore(store, store_key), Lifeline(streams, end_process, compute_silence_s(transport))


def _accept_others(job_store: Store, key: str, port: Port, count: int, deadline: float) -> list[EncryptedStream]:
    """Return a stream to each of `count` other ranks. Then stop listening, so that no later process can connect."""
    calls: SimpleQueue[Call] = SimpleQueue()
    streams: dict[int, EncryptedStream] = {}
    line = port.listen(calls.put)
    try:
        job_store.set(key, line.contact.to_text())
        while len(streams) < count:
            call = calls.get(timeout=max(deadline - monotonic(), 0))
            index = call.words[0]
            streams[index] = EncryptedStream(call.ends[0])
    finally:
        line.close()
    return list(streams.values())


def _call_first(job_store: Store, key: str, port: Port, index: int, deadline: float) -> tuple[EncryptedStream, bytes]:
    """Connect to the node's first rank, and return the stream, and the key and port of the node's store.

    The contact at `key` may still be that of an earlier process, so a failed call is repeated until the deadline.
    """
    while monotonic() < deadline:
        with suppress(ConnectionError, BrokenLinkError):
            if job_store.check([key]):
                contact = Contact.from_text(job_store.get(key))
                ends = port.call(contact, [index], [False])  # says which rank calls; one stream, not for bulk data
                stream = EncryptedStream(ends[0])
                return stream, bytes(stream.receive(_MAX_MESSAGE_BYTES))
        sleep(_RETRY_S)
    raise TimeoutError
