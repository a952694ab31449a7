"""A supervisor once led any user of its host into the store of the script, which is on the first host."""

import os
import socket
from contextlib import closing
from pathlib import Path

import pytest

from decentral.runtime.launch.rendezvous.stores import connect_to_store
from decentral.runtime.launch.supervision.script_store import ScriptStore
from decentral.runtime.transport.tcp.addresses import LOOPBACK
from tests.runtime.transport.tcp.endpoints import PATIENCE_S, open_job

pytestmark = pytest.mark.timeout(60)


@pytest.mark.skipif(not Path("/proc/net/tcp").exists(), reason="only Linux tells the user of a connection")
def test_only_the_supervisors_user_is_forwarded(monkeypatch: pytest.MonkeyPatch) -> None:
    with open_job(0) as jobs:
        first, second = (ScriptStore(job.store, job.calls, PATIENCE_S, job.is_first) for job in jobs)
        with closing(second):
            connect_to_store(LOOPBACK, first.port, PATIENCE_S).set("key", "value")
            assert connect_to_store(LOOPBACK, second.port, PATIENCE_S).get("key") == b"value"
            other_user = os.geteuid() + 1
            monkeypatch.setattr(os, "geteuid", lambda: other_user)
            with socket.create_connection((LOOPBACK, second.port), PATIENCE_S) as connection:
                assert connection.recv(1) == b""
