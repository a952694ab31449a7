"""Tests on several hosts of the network lab; all are long, and need root."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.hosts.hosts import Hosts
from tests.launch.conftest import machine as machine


@pytest.fixture
def create_hosts(machine: None, tmp_path: Path) -> Iterator[Callable[[int], Hosts]]:
    """`create_hosts(3)` makes three hosts, which are gone after the test."""
    with ExitStack() as stack:
        yield lambda count: stack.enter_context(Hosts(count, tmp_path))
