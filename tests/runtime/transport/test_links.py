"""Links: who does not answer is told in time, and what is closed is given back."""

import socket
import threading
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from time import monotonic, sleep

import pytest
import torch
from torch.distributed import HashStore, TCPStore

from decentral.config.transports import TRANSPORTS
from decentral.errors import LostNeighborError, MissingEnvironmentError
from decentral.runtime.launch.world import World
from decentral.runtime.transport.connect import Connector, Links
from decentral.runtime.transport.frames import HEADER_BYTES
from decentral.runtime.transport.link_errors import describe_error
from decentral.runtime.transport.links import BrokenLinkError, FramePool
from decentral.runtime.transport.media import shared_memory
from decentral.runtime.transport.media.gloo import create_gloo_device, loopback_interface
from decentral.runtime.transport.media.shared_memory import SharedFramePool, SharedLink
from tests.algorithms.contract.ranks import WIRES, on_ranks
from tests.support.combinations import for_each_row

pytestmark = pytest.mark.timeout(90)

PATIENCE_S = 60.0
SHORT_S = 0.05
"""For a wait that is in vain."""


KINDS = [(wire, 0) for wire in (*WIRES, "tcp")] + [("gloo", 100)]
"""Each transport, and gloo with receives posted ahead for frames of up to 100 bytes."""

every_kind = pytest.mark.parametrize(("wire", "largest"), KINDS)


def pair(world: World, largest: int = 0, epoch: int = 0) -> Links:
    """Wires to the other one of two ranks."""
    patient = world.transport.model_copy(update={"connect_timeout_s": PATIENCE_S})
    return replace(world, transport=patient).build_connector(epoch, largest).connect([1 - world.rank])


def outbox(wires: Links) -> FramePool:
    (bundle,) = wires.groups
    return bundle.frame_pool


def filled(wires: Links, content: int, size: int = 100) -> torch.Tensor:
    return outbox(wires).acquire(size).fill_(content)


def descriptors_and_threads() -> tuple[int, int]:
    return len(list(Path("/proc/self/fd").iterdir())), len(list(Path("/proc/self/task").iterdir()))


def test_what_the_dead_sent_over_shared_memory_is_read_although_they_left_something_unread() -> None:
    """The kernel reports a reset, once, if a process ends with letters unread. What it has sent can still be read."""
    ends = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    boxes = SharedFramePool("one"), SharedFramePool("other")
    dying, living = (SharedLink(end, box) for end, box in zip(ends, boxes, strict=True))
    for content in (1, 2):
        dying.send(boxes[0].acquire(HEADER_BYTES).fill_(content))
    living.send(boxes[1].acquire(HEADER_BYTES))
    ends[0].close()
    assert [int(living.receive(HEADER_BYTES)[0]) for _ in range(2)] == [1, 2]
    with pytest.raises(BrokenLinkError, match="connection closed"):
        living.receive(HEADER_BYTES)
    living.close()
    for box in boxes:
        box.close()


def test_closing_shared_memory_ends_a_wait_although_another_socket_takes_its_descriptor(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    own_end, other_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    link = SharedLink(own_end, SharedFramePool("one"))
    silent_sockets = [other_end]

    def close_and_open_sockets() -> None:
        descriptor = own_end.fileno()
        link.close()
        while silent_sockets[-1] is other_end or silent_sockets[-1].fileno() < descriptor:
            silent_sockets.extend(socket.socketpair())  # each takes the lowest free number

    closer = threading.Thread(target=close_and_open_sockets)

    def close_before_sleep(_: object) -> bool:
        closer.start()
        closer.join(10 * SHORT_S)
        return False

    monkeypatch.setattr(shared_memory, "wait_actively", close_before_sleep)
    with pytest.raises(BrokenLinkError, match="connection closed"):
        link.start_exchange(None, 0, overlapped=False)(10.0)
    closer.join()
    assert own_end.fileno() == -1
    for connection in silent_sockets:
        connection.close()


@pytest.mark.parametrize(
    ("degree", "store", "wire"), [(1, "memory", "gloo"), *((20, "tcp", wire) for wire in WIRES if wire in TRANSPORTS)]
)
@pytest.mark.long_except("20-tcp-gloo")
def test_nobody_there_is_told_within_the_time_to_connect(degree: int, store: str, wire: str) -> None:
    """Links are made eight at a time, and all share one deadline.

    Each thread has its own client of a TCPStore. A wait in a store holds up every other thread that uses the same
    client, even one that is to set the key that another node waits for.
    """
    timeout = timedelta(seconds=PATIENCE_S)
    rendezvous = HashStore() if store == "memory" else TCPStore("127.0.0.1", 0, is_master=True, timeout=timeout)
    device = create_gloo_device(None, one_machine=True)
    began = monotonic()
    with pytest.raises(LostNeighborError) as caught:
        Connector(3, rendezvous, device, timeout_s=1.5, transport=wire).connect(range(4, 4 + degree))
    assert monotonic() - began < 10.0, "one after the other they take 12 s"
    assert str(caught.value) == (
        "node 3 could not connect to node 4 within 1.5 s (no answer); "
        "check that its process started, or raise transport.connect_timeout_s"
    )


@pytest.mark.parametrize("wire", [*WIRES, "tcp", "auto"])
def test_every_neighbor_gets_the_link_that_was_asked_for(wire: str) -> None:
    def work(world: World) -> dict[int, str]:
        others = [other for other in range(4) if other != world.rank]
        wires = world.build_connector(epoch=0).connect(reversed(others))
        return {neighbor: wires.by_neighbor[neighbor].name for neighbor in sorted(wires.by_neighbor)}

    names = {"gloo": "gloo", "tcp": "TCP", "colored": "gloo, colored"}
    names |= dict.fromkeys(("shared-memory", "auto"), "shared memory")
    found = on_ranks(4, work, wire=wire)
    name = found[0][1]
    assert found == [{other: name for other in range(4) if other != rank} for rank in range(4)]
    if wire in names:
        assert name == names[wire]
    else:  # a transport that is not listed here must not fall back to one that is
        assert name not in names.values()


@every_kind
def test_pairs_may_be_waited_for_in_any_order_or_never(wire: str, largest: int) -> None:
    def work(world: World) -> list[list[int]]:
        wires = pair(world, largest)
        (link,) = wires.by_neighbor.values()
        waits = [link.start_exchange(filled(wires, 10 * world.rank + k), 100, overlapped=True) for k in range(4)]
        seen = [waits[k](PATIENCE_S).unique().tolist() for k in (2, 0, 3)]
        wires.close()
        return seen

    assert on_ranks(2, work, wire=wire) == [[[12], [10], [13]], [[2], [0], [3]]]


@every_kind
def test_memory_is_used_again_and_never_while_somebody_reads_it(wire: str, largest: int) -> None:
    """An outgoing frame is given back once the step ends, but a slow neighbor may still be reading it where it lies."""
    released = threading.Barrier(2)

    def work(world: World) -> tuple[int, list[int]]:
        wires = pair(world, largest)
        (link,) = wires.by_neighbor.values()
        addresses, seen = set(), []
        for round in range(12):
            outgoing = filled(wires, 20 * world.rank + round, size=40 + 8 * (round % 2))
            addresses.add(outgoing.data_ptr())
            incoming = link.start_exchange(outgoing, outgoing.numel(), overlapped=False)(PATIENCE_S)
            outbox(wires).release(outgoing)
            ahead = filled(wires, 255, size=outgoing.numel())  # whoever is a round ahead writes the next one already
            addresses.add(ahead.data_ptr())
            released.wait(PATIENCE_S)
            seen += torch.stack(incoming.aminmax()).unique().tolist()
            outbox(wires).release(ahead)
            link.release(incoming)
        return len(addresses), seen

    for rank, (addresses, seen) in enumerate(on_ranks(2, work, wire=wire)):
        assert seen == [20 * (1 - rank) + round for round in range(12)]
        assert addresses <= 6


@every_kind
def test_a_closed_end_breaks_the_other_at_once(wire: str, largest: int) -> None:
    closed = threading.Event()

    def work(world: World) -> None:
        wires = pair(world, largest)
        if world.rank == 1:
            wires.close()
            closed.set()
            return
        closed.wait(PATIENCE_S)
        began = monotonic()
        with pytest.raises(BrokenLinkError, match="connection closed"):
            wires.by_neighbor[1].start_exchange(filled(wires, 0), 100, overlapped=False)(PATIENCE_S)
        assert monotonic() - began < PATIENCE_S / 2
        wires.close()

    on_ranks(2, work, wire=wire)


@every_kind
def test_silence_is_told_in_time(wire: str, largest: int) -> None:
    over = threading.Event()

    def work(world: World) -> None:
        wires = pair(world, largest)
        if world.rank == 1:
            over.wait(PATIENCE_S)
        else:
            with pytest.raises(BrokenLinkError, match="no answer"):
                wires.by_neighbor[1].start_exchange(filled(wires, 0), 100, overlapped=False)(SHORT_S)
            over.set()
        wires.close()

    on_ranks(2, work, timeout_s=SHORT_S, wire=wire)


@pytest.mark.parametrize("size", [100, 1_200_000])
@pytest.mark.parametrize(("wire", "ahead"), [(wire, False) for wire in (*WIRES, "tcp")] + [("gloo", True)])
@pytest.mark.diagonal
def test_each_exchange_uses_the_directions_that_both_ends_name(wire: str, ahead: bool, size: int) -> None:
    """Rank 0 sends alone three times, then both do, then rank 1 alone, then nobody ever again: whoever has received is
    done, though receives are posted ahead, and closes first or last.
    """
    directions = [(True, False)] * 3 + [(True, True)] * 2 + [(False, True)] * 3 + [(True, False)]

    def work(world: World) -> list[list[int]]:
        wires, seen = pair(world, size if ahead else 0), []
        (link,) = wires.by_neighbor.values()
        for number, used in enumerate(directions):
            sends, receives = used[world.rank], used[1 - world.rank]
            outgoing = filled(wires, 20 * world.rank + number, size) if sends else None
            incoming = link.start_exchange(outgoing, size if receives else 0, overlapped=number % 2 == 0)(PATIENCE_S)
            assert (incoming is not None) == receives
            if incoming is not None:
                seen.append(torch.stack(incoming.aminmax()).unique().tolist())
                link.release(incoming)
            if outgoing is not None:
                outbox(wires).release(outgoing)
        wires.close()
        return seen

    heard = [[[20 * (1 - rank) + k] for k, used in enumerate(directions) if used[1 - rank]] for rank in range(2)]
    assert on_ranks(2, work, wire=wire) == heard


@pytest.mark.parametrize("sends", [True, False], ids=["sending", "receiving"])
@every_kind
@pytest.mark.diagonal
def test_silence_in_one_direction_is_told_in_time(wire: str, largest: int, sends: bool) -> None:
    """A frame as large as this does not go through before somebody is there to receive it."""
    over, size = threading.Event(), 30_000_000

    def work(world: World) -> None:
        wires = pair(world, size if largest else 0)
        if world.rank == 1:
            over.wait(PATIENCE_S)
        else:
            outgoing = filled(wires, 0, size) if sends else None
            with pytest.raises(BrokenLinkError, match="no answer"):
                wires.by_neighbor[1].start_exchange(outgoing, 0 if sends else size, overlapped=False)(SHORT_S)
            over.set()
        wires.close()

    on_ranks(2, work, timeout_s=SHORT_S, wire=wire)


def test_over_shared_memory_nobody_gets_ahead_of_who_reads() -> None:
    """A sender that never waited would take new memory for each frame by which the reader is late."""
    lock, frames = threading.Lock(), 20
    begun = [0, 0]

    def work(world: World) -> int:
        wires, addresses = pair(world), set()
        (link,) = wires.by_neighbor.values()
        for number in range(frames):
            if world.rank == 1:
                sleep(0.01)
            with lock:
                begun[world.rank] += 1
                assert begun[0] <= begun[1] + 1
            outgoing = filled(wires, number) if world.rank == 0 else None
            incoming = link.start_exchange(outgoing, 100 * world.rank, overlapped=False)(PATIENCE_S)
            if outgoing is not None:
                addresses.add(outgoing.data_ptr())
                outbox(wires).release(outgoing)
            if incoming is not None:
                assert torch.stack(incoming.aminmax()).unique().tolist() == [number]
                link.release(incoming)
        wires.close()
        return len(addresses)

    assert 1 <= on_ranks(2, work, wire="shared-memory")[0] <= 4


@every_kind
def test_cycles_of_connect_and_close_leak_neither_descriptors_nor_threads(wire: str, largest: int) -> None:
    """A job runs several methods one after the other, each over links of its own: a leak per run would end the job at
    the limit of open files. Measured with torch 2.13: the two ends take 11 descriptors and 8 threads, and leave
    none; the slack is for what gloo and the interpreter make once and for all.
    """

    def cycle(number: int) -> None:
        def work(world: World) -> None:
            wires = pair(world, largest, epoch=number)
            (link,) = wires.by_neighbor.values()
            link.start_exchange(filled(wires, 1), 100, overlapped=False)(PATIENCE_S)
            during.append(descriptors_and_threads())
            wires.close()

        on_ranks(2, work, wire=wire)

    during: list[tuple[int, int]] = []
    cycle(0)
    files, threads = descriptors_and_threads()
    for number in range(1, 9):
        cycle(number)
    after = descriptors_and_threads()
    assert after[0] <= files + 6, during
    assert after[1] <= threads + 6, during


def test_an_unknown_interface_is_refused_with_those_there_are() -> None:
    with pytest.raises(MissingEnvironmentError, match="no network interface 'nope0'; this machine has ") as caught:
        create_gloo_device("nope0", one_machine=True)
    assert (loopback_interface() or "") in str(caught.value)


@for_each_row(
    ("error", "words"),
    [
        ("[pair.cc:534] Connection closed by peer [127.0.0.1]:1", "connection closed"),
        ("[pair.cc:1] Connection reset by peer", "connection closed"),
        ("[unbound_buffer.cc:78] Timed out waiting 1000ms for recv operation to complete", "no answer"),
        ("Application timeout caused pair closure", "no answer"),
        ("Wait timeout", "no answer"),
        ("Operation timed out!", "no answer"),
        ("something else\nand a stack", "something else"),
    ],
)
def test_what_gloo_says_becomes_a_few_words(error: str, words: str) -> None:
    assert describe_error(RuntimeError(error)) == words
