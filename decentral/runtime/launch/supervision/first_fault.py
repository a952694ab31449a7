"""Keeps the first error that ends a run in the job's store, so that all ranks and supervisors name the same cause.

In these functions, `epoch` is the number of the run in the job.
"""

import os
import sys
from contextlib import suppress
from threading import Thread
from typing import NoReturn

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.errors import DecentralError, LostNeighborError
from decentral.runtime.transport.gpu.transfer_watch import Explain
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.survival.liveness import Liveness, name_record

STORE_PATIENCE_S = 2.0
"""Seconds that `end_rank` waits for the store, whose host may be the very node that does not answer."""


def report_fault(store: Store, epoch: int, rank: int, error: DecentralError) -> None:
    """Store the error with which a rank ends the run, unless the others go on without that rank."""
    with suppress(StoreError):  # the store may have ended with its process; the others then see closed links
        if not Liveness(store).is_dead(rank):
            store.set(f"fault of/{rank}/{error.exit_code}", "1")
            write_first_fault(store, epoch, error.exit_code, str(error))


def write_first_fault(store: Store, epoch: int, exit_code: int, text: str) -> None:
    """Store an error that ends the run, unless an earlier error is stored."""
    store.compare_set(f"run/{epoch}/fault/first", "", f"{exit_code} {text}")


def end_rank(store: Store, epoch: int, rank: int, error: LostNeighborError, explain: Explain) -> NoReturn:
    """Report an error and end this process, from another thread, since the training thread cannot be interrupted.

    Args:
        explain: returns the error with what the store knows about its cause.
    """
    from decentral.runtime.launch.launchers.torchrun import write_error_file  # which imports torch's launcher

    def consult_store() -> None:
        nonlocal error
        error = explain(error)
        if (first := read_first_fault(store, epoch)) is not None:
            _, first_text = first
            error = LostNeighborError(f"{error}; before that: {first_text}")
        report_fault(store, epoch, rank, error)

    thread = Thread(target=consult_store, name="decentral last report", daemon=True)
    thread.start()
    thread.join(STORE_PATIENCE_S)
    try:
        write_error_file(str(error))
        sys.stderr.write(f"decentral: {error}\n")
        sys.stderr.flush()
        sys.stdout.flush()
    finally:
        os._exit(error.exit_code)


def has_reported(store: Store, rank: int, exit_code: int) -> bool:
    """Whether a rank reported an error with this exit code while it took part; it is declared dead soon after."""
    return bool(store.check([f"{name_record(store, 'fault of', rank)}/{exit_code}"]))


def read_first_fault(store: Store, epoch: int) -> tuple[int, str] | None:
    """Return exit code and text of the first error that a node reported in a run; None without errors."""
    key = f"run/{epoch}/fault/first"
    with suppress(StoreError):  # the store is gone
        if store.check([key]):
            code, _, text = store.get(key).decode().partition(" ")
            return int(code), text
    return None
