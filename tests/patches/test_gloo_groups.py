"""gloo still takes its device and timeout from the options, closes after a timeout, and names its threads."""

import sys
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch.distributed import ProcessGroupGloo

from decentral.patches import gloo_groups
from decentral.patches.gloo_groups import abort_cpu_backend, abort_gloo_group, is_gloo_thread
from decentral.runtime.transport.messaging.thread_times import read_training_times
from tests.patches.gloo_pair import connect_pair


def test_the_group_has_its_options() -> None:
    options = connect_pair()[0].options
    assert (options._timeout, len(options._devices)) == (timedelta(seconds=30), 1)


def test_aborting_one_end_fails_the_collective_of_the_other() -> None:
    first, second = connect_pair()
    work = second.allreduce([torch.ones(1)])
    abort_gloo_group(first)
    with pytest.raises(RuntimeError, match="by peer"):
        work.wait()


@pytest.mark.usefixtures("_default_group")
def test_the_gloo_group_within_a_group_of_torch_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    aborted = []
    monkeypatch.setattr(gloo_groups, "abort_gloo_group", aborted.append)
    abort_cpu_backend(dist.group.WORLD)
    assert [type(group) for group in aborted] == [ProcessGroupGloo]


@pytest.mark.skipif(sys.platform != "linux", reason="threads are listed in /proc")
@pytest.mark.skipif(torch.__version__.startswith("2.8."), reason="gloo of torch 2.8 does not name its threads")
def test_the_threads_of_a_group_are_recognized() -> None:
    threads = Path("/proc/self/task")
    before = set(threads.iterdir())
    groups = connect_pair()
    for work in [group.barrier() for group in groups]:
        work.wait()
    names = {}
    for thread in set(threads.iterdir()) - before:
        with suppress(OSError):  # a thread that only connected the pair may just be ending
            names[int(thread.name)] = (thread / "comm").read_bytes()
    assert sum(map(is_gloo_thread, names.values())) >= 4, names  # at each end, for the device and for collectives
    # Their waits for a core would count as time that the training has lost, and slow down its messages.
    of_gloo = {thread for thread, name in names.items() if b"gloo" in name}
    assert not of_gloo & read_training_times().waiting_s.keys()
