"""A supervisor leads only its own user into the store of the script, which is on the first host."""

import socket
import sys
from contextlib import closing
from datetime import timedelta

import pytest
from torch.distributed import TCPStore

from decentral.runtime.launch.rendezvous.stores import connect_to_store
from decentral.runtime.launch.supervision.script_store import ScriptStore
from decentral.runtime.transport.tcp.addresses import LOOPBACK
from tests.runtime.transport.tcp.endpoints import PATIENCE_S, open_job
from tests.support.users import as_another_user, needs_root

pytestmark = pytest.mark.timeout(60)


def test_the_script_finds_one_store_at_all_supervisors() -> None:
    with open_job(0) as jobs:
        first, second = (ScriptStore(job.store, job.calls, PATIENCE_S, job.is_first) for job in jobs)
        with closing(second):
            connect_to_store(LOOPBACK, first.port, PATIENCE_S).set("key", "value")
            assert connect_to_store(LOOPBACK, second.port, PATIENCE_S).get("key") == b"value"


@needs_root
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells the user of a connection")
def test_only_the_supervisors_user_is_served() -> None:
    with open_job(0) as jobs:
        first, second = (ScriptStore(job.store, job.calls, PATIENCE_S, job.is_first) for job in jobs)
        with as_another_user():
            stranger = socket.socket()
            with pytest.raises(RuntimeError):
                TCPStore(LOOPBACK, first.port, timeout=timedelta(seconds=0.1))
        with closing(second), stranger:
            stranger.connect((LOOPBACK, second.port))
            assert stranger.recv(1) == b""
