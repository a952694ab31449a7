"""Messages arrive whole and in order, or the stream ends; nothing of them can be read or changed on the way."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from random import Random

import pytest

from decentral.runtime.transport.links import BrokenLinkError, WrongSizeError
from decentral.runtime.transport.tcp import encrypted_stream
from decentral.runtime.transport.tcp.encrypted_stream import RECORD_BYTES, EncryptedStream
from tests.runtime.transport.tcp.endpoints import PATIENCE_S, connect_ends

pytestmark = pytest.mark.timeout(60)

SIZES = 0, 1, 8, 1000, 1 << 16, (1 << 16) + 1, 1 << 18, RECORD_BYTES - 8, RECORD_BYTES, 2 * RECORD_BYTES + 5
MESSAGES = b"first " * 20, b"other " * 20, b"third " * 20


@pytest.mark.parametrize("connections", [1, 3])
def test_messages_of_any_size_and_batching_arrive_across_new_keys(
    connections: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(encrypted_stream, "REKEY_BYTES", 3 * RECORD_BYTES)
    random = Random(connections)
    batches = [[random.randbytes(random.choice(SIZES)) for _ in range(random.randint(1, 4))] for _ in range(12)]
    ends = connect_ends(connections)
    sender, receiver = (EncryptedStream(end, PATIENCE_S) for end in ends)
    with closing(sender), closing(receiver), ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: [sender.send(*batch) for batch in batches])
        for message in (message for batch in batches for message in batch):
            assert receiver.receive(len(message)) == message
    assert receiver._receiving.cipher._key != ends[1].receive_key
    assert receiver._receiving._turns > connections


def record_messages() -> tuple[list[bytes], Callable[[bytes], EncryptedStream]]:
    """Return the record of each message as it is on the wire, and what gives any bytes to the real receiver."""
    sending, tapped = connect_ends()
    with closing(EncryptedStream(sending)) as sender, tapped.connections[0] as tap:
        records = [(sender.send(message), tap.recv(1000))[1] for message in MESSAGES]

    def deliver(content: bytes) -> EncryptedStream:
        forged, receiving = connect_ends()
        with forged.connections[0] as connection:
            connection.sendall(content)
        return EncryptedStream(tapped._replace(connections=receiving.connections), PATIENCE_S)

    return records, deliver


def test_the_wire_shows_nothing_of_a_message() -> None:
    records, deliver = record_messages()
    assert not any(message[:6] in record for message in MESSAGES for record in records)
    with closing(deliver(b"".join(records))) as receiver:
        assert [receiver.receive(1000) for _ in MESSAGES] == [*MESSAGES]


def test_a_message_that_ends_between_two_records_is_not_received(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(encrypted_stream, "RECORD_BYTES", 64)
    (records, *_), deliver = record_messages()
    first_record = records[: 4 + 64 + 16]  # its size, its content and its tag
    with closing(deliver(first_record)) as receiver, pytest.raises(BrokenLinkError, match="connection closed"):
        receiver.receive_into(memoryview(bytearray(len(MESSAGES[0]))))


def flip_bit(record: bytes, index: int) -> bytes:
    return record[:index] + bytes([record[index] ^ 1]) + record[index + 1 :]


@pytest.mark.parametrize(
    ("forge", "reason"),
    [
        (lambda first, second, _: first + flip_bit(second, 40), "altered"),
        (lambda first, *_: first + first, "altered"),
        (lambda first, _, third: first + third, "altered"),
        (lambda first, *_: first + b"\xff" * 100, "altered"),
        (lambda first, second, _: first + second[:-1], "connection closed"),
    ],
    ids=["changed", "repeated", "dropped", "oversized", "cut"],
)
def test_a_forged_record_ends_the_stream_after_the_true_ones(forge: Callable[..., bytes], reason: str) -> None:
    records, deliver = record_messages()
    with closing(deliver(forge(*records) + b"".join(records) * (reason == "altered"))) as receiver:
        assert receiver.receive(1000) == MESSAGES[0]
        for _ in range(2):
            with pytest.raises(BrokenLinkError, match=reason):
                receiver.receive(1000)


def test_a_message_that_is_too_long_is_refused_by_its_size() -> None:
    records, deliver = record_messages()
    with closing(deliver(records[0])) as receiver, pytest.raises(WrongSizeError, match="sent 120 bytes; required: 99"):
        receiver.receive(99)


def test_nothing_is_encrypted_after_a_send_has_failed() -> None:
    """The next record would have the nonce of the one that has gone out in part."""
    own, other = connect_ends()
    with closing(EncryptedStream(own, timeout_s=0.01)) as stream, closing(other):
        with pytest.raises(BrokenLinkError):
            stream.send(bytes(1 << 26))  # which nobody reads
        other.connections[0].settimeout(0.1)
        with suppress(TimeoutError):
            while True:
                other.connections[0].recv(1 << 20)
        with pytest.raises(BrokenLinkError):
            stream.send(b"more")


@pytest.mark.parametrize("closed_end", [0, 1], ids=["here", "there"])
def test_closing_either_end_ends_the_wait_for_half_a_message(closed_end: int) -> None:
    streams = [EncryptedStream(end) for end in connect_ends()]
    with ThreadPoolExecutor(2) as pool:
        waits = [pool.submit(streams[0].send, bytes(1 << 26)), pool.submit(streams[0].receive, 100)]
        streams[1]._connections[0].recv(1)  # the message has begun
        streams[closed_end].close()
        assert [str(each.exception(PATIENCE_S)) for each in waits] == ["connection closed"] * 2
    streams[1 - closed_end].close()
