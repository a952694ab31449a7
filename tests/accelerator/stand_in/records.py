"""What the imitated GPUs have seen: events of all processes of a test, and the work and waits of this one."""

import ctypes
import os
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from tests.accelerator.stand_in.site.sitecustomize import LIBRARY_VARIABLE

RECORDS_VARIABLE = "DECENTRAL_TESTS_GPU_RECORDS"
IS_ON_STAND_IN = LIBRARY_VARIABLE in os.environ


class Record(NamedTuple):
    """One event of a process on a GPU.

    Attributes:
        event: "context"; "connect", "use" or "disconnect" of a communicator; "lock", "unlock" or "stale-lock" of pages.
            "link" is a communicator's first send, "send" its first to some rank, and "unordered" an operation that
            NCCL would not order after those of another communicator.
        subject: the address of that communicator, or of those pages; for "send", the receiver's GPU.
    """

    event: str
    process: int
    gpu: int
    subject: int


def read_records(event: str) -> list[Record]:
    """Return the events of one kind since the running test began."""
    lines = map(str.split, Path(os.environ[RECORDS_VARIABLE]).read_text().splitlines())
    return [Record(name, *map(int, numbers)) for name, *numbers in lines if name == event]


def list_communicators_without(event: str) -> list[Record]:
    """Return the communicators that have connected, and lack the event "use" or "disconnect"."""
    having = {record._replace(event="connect") for record in read_records(event)}
    return [record for record in read_records("connect") if record not in having]


def describe_faults() -> Iterator[str]:
    """Describe what the running test has done that no job may do."""
    gpus = defaultdict(set)
    for record in read_records("context") + read_records("connect"):
        gpus[record.process].add(record.gpu)
    yield from (f"process {process} is on the GPUs {used}" for process, used in gpus.items() if len(used) > 1)
    yield from (f"unused: {record}" for record in list_communicators_without("use"))
    yield from (f"not closed: {record}" for record in list_communicators_without("disconnect"))
    yield from (f"no NCCL_LAUNCH_ORDER_IMPLICIT: {record}" for record in {*read_records("unordered")})
    yield from (f"unmapped while locked: {record}" for record in read_records("stale-lock"))


def count_waits() -> int:
    """Return how often this thread has waited for a stream, for a whole GPU, or during `stall` for an event."""
    return _read_counter("waits")


def count_launches() -> int:
    """Return how many kernels and transfers this process has begun.

    Each operator of torch counts as one, and so does each copy, and each send, receive and collective of NCCL. A GPU
    may take several kernels for an operator, as for a sum or for a list of tensors. Events are left out.
    """
    return _read_counter("launches")


def count_fused_transfers() -> int:
    """Return how many of `count_launches` follow another operation in a group of NCCL, which is one kernel."""
    return _read_counter("fused_transfers")


def count_bytes_to_host() -> int:
    """Return how many bytes this process has copied from a GPU to main memory."""
    return _read_counter("bytes_to_host")


def _read_counter(name: str) -> int:
    read = ctypes.CDLL(os.environ[LIBRARY_VARIABLE])[f"stand_in_count_{name}"]
    read.restype = ctypes.c_long
    return read()


def skip_triton_kernels() -> None:
    """Let Triton seem to work in this process. Each of its launches counts as one, and computes nothing."""
    from decentral.primitives.kernels import launch

    add_launch = ctypes.CDLL(os.environ[LIBRARY_VARIABLE]).stand_in_add_launch
    launch.load_binary = lambda *_: defaultdict(lambda: lambda *_: add_launch())
    launch.request_binary = lambda *_: True


def stall(is_stalled: bool) -> None:
    """Let no new event of this process complete, as behind a transfer whose neighbor is silent; or end that."""
    ctypes.c_bool.in_dll(ctypes.CDLL(os.environ[LIBRARY_VARIABLE]), "stand_in_is_stalled").value = is_stalled
