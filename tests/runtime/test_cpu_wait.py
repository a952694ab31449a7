"""The wait for a core counts competition for the processor, but neither sleep nor pauses."""

import os
import subprocess
import sys
from time import thread_time

import pytest

from decentral.runtime import cpu_wait
from decentral.runtime.cpu_wait import CpuWait
from decentral.runtime.transport.messaging.thread_times import TrainingTimes, read_training_times


def test_the_share_is_that_of_the_worst_thread_outside_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    clocks = iter([0.0, 4.0, 100.0, 106.0])
    waits = iter([{1: 50.0, 2: 0.0}, {1: 51.0, 2: 0.5}, {1: 90.0, 2: 9.0}, {1: 90.0, 2: 11.0}])
    monkeypatch.setattr(cpu_wait, "perf_counter", lambda: next(clocks))
    monkeypatch.setattr(cpu_wait, "read_training_times", lambda: TrainingTimes(0.0, next(waits), 0.0))
    wait = CpuWait()
    for then_start in (False, True, False):  # only the second pause starts it
        with wait.pause(then_start=then_start):
            pass
    wait.stop()
    assert wait.share == (1 + 2) / (4 + 6)


@pytest.mark.skipif(not read_training_times().waiting_s, reason="the system does not count the waits")
@pytest.mark.processes
@pytest.mark.unforked
def test_a_program_on_the_same_core_makes_the_training_wait() -> None:
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(cores)})
    command = [sys.executable, "-S", "-uc", "print()\nwhile True: pass"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as rival:
        try:
            assert rival.stdout is not None
            rival.stdout.readline()
            wait = CpuWait()
            wait.start()
            end = thread_time() + 0.05
            while thread_time() < end:
                pass
            wait.stop()
        finally:
            rival.kill()
            os.sched_setaffinity(0, cores)
    assert wait.share > 0.25
