"""Tests on several hosts of the network lab; they need root."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.hosts.hosts import Hosts
from tests.hosts.jobs import CreateHosts
from tests.integrations.trainers.trainer_server import imported_trainers as imported_trainers
from tests.integrations.trainers.trainer_server import trainer_server as trainer_server
from tests.launch.conftest import machine as machine


@pytest.fixture
def create_hosts(machine: None) -> Iterator[CreateHosts]:
    """`create_hosts(3)` makes three hosts, which are gone after the test; further words go to `netlab run`."""
    with ExitStack() as stack:

        def create(count: int, *links: str) -> Hosts:
            folder = Path(stack.enter_context(TemporaryDirectory()))  # hosts replace /dev/shm, where `tmp_path` may be
            return stack.enter_context(Hosts(count, folder, links))

        yield create
