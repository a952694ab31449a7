"""The reporter's thread ends quietly with its store. Any other error ends the process."""

import threading
from queue import Queue

import pytest
from torch.distributed import DistNetworkError, HashStore

from decentral.runtime import vital_threads
from decentral.runtime.coordination.reporter import Reporter
from decentral.runtime.coordination.reports import Reports


@pytest.mark.parametrize(("error", "is_shown"), [(DistNetworkError("gone"), False), (RuntimeError("a mistake"), True)])
def test_only_a_lost_store_is_passed_over(error: Exception, is_shown: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """A RuntimeError need not mean a lost store: torch also raises one for a wrong shape."""
    shown: list[BaseException | None] = []
    failed_threads: Queue[threading.Thread] = Queue()
    monkeypatch.setattr(vital_threads, "_end_process", shown.append)

    def fail() -> None:
        failed_threads.put(threading.current_thread())
        raise error

    reporter = Reporter(Reports(HashStore(), run=0, nodes=2), node=1)
    reporter.periodic_tasks.append(fail)
    reporter.start()
    failed_threads.get(timeout=60).join()
    assert shown == ([error] if is_shown else [])
