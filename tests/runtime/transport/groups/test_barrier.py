"""The barrier of ranks in shared memory."""

import socket
from fcntl import F_DUPFD, fcntl
from time import monotonic

import pytest
import torch

from decentral.runtime.transport.groups import barrier
from decentral.runtime.transport.links import BrokenLinkError


def test_a_closed_barrier_ends_a_wait_although_another_file_takes_its_descriptor(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(barrier, "_LONGEST_SLEEP_S", 0.01)
    own_end, other_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    descriptor = own_end.fileno()
    own_barrier = barrier.Barrier(0, {1: own_end}, torch.zeros(2 * barrier.ROW_BYTES, dtype=torch.uint8))
    with other_end, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as silent:
        own_barrier.close()
        successor = socket.socket(fileno=fcntl(silent, F_DUPFD, descriptor))  # takes that number, which is free now
        with successor, pytest.raises(BrokenLinkError, match="connection closed"):
            own_barrier.wait(0, monotonic() + 5)
