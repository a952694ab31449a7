"""The end of a TLS session."""

import asyncio
import gc
import socket
import struct

import pytest

from decentral.runtime.transport.tcp.certificates import derive_contexts
from decentral.runtime.transport.tcp.event_loop import run_in_loop
from decentral.runtime.transport.tcp.session import Session
from tests.runtime.transport.tcp.endpoints import connect_sockets


async def close_until_reset() -> None:
    """Close a session whose other end reads nothing, and resets the connection after `close` has given up."""
    contexts = derive_contexts(b"secret", b"")
    dialing, listening = connect_sockets()
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # its end sends a reset
    own, other = await asyncio.gather(
        Session.start_tls(dialing, contexts, has_dialed=True), Session.start_tls(listening, contexts, has_dialed=False)
    )
    other.writer.transport.pause_reading()
    await own.close()
    other.abort()
    with pytest.raises(ConnectionResetError, match="reset by peer"):
        await own.receive()


def test_a_reset_after_the_close_prints_nothing(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("decentral.runtime.transport.tcp.session._CLOSING_S", 0.01)
    run_in_loop(close_until_reset())
    run_in_loop(asyncio.sleep(0))
    gc.collect()  # asyncio reports a task's error when it frees the task
    assert capsys.readouterr().err == ""
