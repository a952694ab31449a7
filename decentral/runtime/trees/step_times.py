"""Records when the buckets of each step are filled and averaged, and what they send. It never waits for a GPU.

If the lanes are streams of a GPU, the times are events, which are read once the GPU has passed them.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate
from time import perf_counter, thread_time
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.futures import Future

from decentral.compression.trees.matrix import Matrix
from decentral.runtime.trees.lanes import Job, Lanes, RunStages
from decentral.topology.trees.hops import Stage

_KEPT_STEPS = 9
_SHORTEST_S = 1e-6


class Bucket(NamedTuple):
    """This rank's shard of a bucket."""

    matrices: tuple[Matrix, ...]
    itemsize: int


class TimedStep(NamedTuple):
    """The times of a finished step.

    Attributes:
        compute_s: from the end of the last step's averages to this step's last gradient.
        waited_s: for which the backward pass was held up by the averages.
        codec_s: the work of all stages; 0 unless it was timed.
        leads_s: by bucket, how long before the last one it was full.
    """

    compute_s: float
    waited_s: float
    codec_s: float
    leads_s: list[float]
    buckets: list[Bucket]


class _HostClock:
    def __init__(self, read: Callable[[], float]) -> None:
        self.mark: Callable[[], Any] = read

    def has_passed(self, mark: Any) -> bool:
        return mark is not None

    def measure_s(self, earlier: Any, later: Any) -> float:
        return float(later - earlier)


class _StreamClock:
    def __init__(self, device: torch.device) -> None:
        self._device = device

    def mark(self) -> Any:
        event = torch.cuda.Event(enable_timing=True)  # type: ignore[no-untyped-call]
        event.record(torch.cuda.current_stream(self._device))
        return event

    def has_passed(self, mark: Any) -> bool:
        return mark is not None and bool(mark.query())

    def measure_s(self, earlier: Any, later: Any) -> float:
        return 1e-3 * float(earlier.elapsed_time(later))


@dataclass
class _Record:
    """The marks of one bucket. Its lane writes the last three fields."""

    bucket: Bucket
    filled: Any
    resumed: Any = None  # when the backward pass went on
    averaged: Any = None
    bytes_sent: int = 0
    stages: list[tuple[Any, Any]] = field(default_factory=list)


class StepTimes:
    """Passes the jobs of buckets on to the lanes, and times them.

    Args:
        count_bytes: returns what a stage sends to other nodes.

    Attributes:
        recent: the latest finished steps.
        times_codec: whether the work of each stage is timed too.
        pass_stream: the GPU's stream of the backward pass, if buckets are submitted on another.
    """

    def __init__(self, lanes: Lanes, count_bytes: Callable[[Stage[Tensor]], int]) -> None:
        self._lanes = lanes
        self._count_bytes = count_bytes
        self._clock: _HostClock | _StreamClock = _HostClock(perf_counter)
        self._work_clock: _HostClock | _StreamClock = _HostClock(thread_time)  # lanes wait for each other's locks
        if lanes.device.type == "cuda":
            self._clock = self._work_clock = _StreamClock(lanes.device)
        self._open: list[_Record] = []
        self._unread = deque[list[_Record]]()
        self._last_end: Any = None
        self._left_out = 0  # coming steps that `recent` does not take
        self._waited_s = 0.0
        self._bytes_sent = 0
        self.recent = deque[TimedStep](maxlen=_KEPT_STEPS)
        self.times_codec = False
        self.pass_stream: Any = None

    def submit(self, job: Job, result: Tensor, bucket: Bucket) -> Future[Tensor]:
        """Do what `Lanes.submit` does."""
        record = _Record(bucket, self._mark_pass())
        future = self._lanes.submit(partial(self._perform, job, record), result)
        record.resumed = self._mark_pass()
        self._open.append(record)
        return future

    def wait(self, future: Future[Tensor]) -> None:
        """Wait for the latest bucket within the backward pass, and do not count that as compute."""
        future.wait()
        if self._open:
            self._open[-1].resumed = self._mark_pass()

    def _mark_pass(self) -> Any:
        if self.pass_stream is None:
            return self._clock.mark()
        with torch.cuda.stream(self.pass_stream):
            return self._clock.mark()

    def _perform(self, job: Job, record: _Record, run: RunStages) -> None:
        job(partial(self._run, record, run))
        record.averaged = self._clock.mark()

    def _run(self, record: _Record, run: RunStages, stages: Sequence[Stage[Tensor]]) -> None:
        record.bytes_sent += sum(map(self._count_bytes, stages))
        if self.times_codec:
            stages = [stage._replace(compute=partial(self._compute, record, stage.compute)) for stage in stages]
        run(stages)

    def _compute(self, record: _Record, compute: Callable[[], object]) -> None:
        began = self._work_clock.mark()
        compute()
        record.stages.append((began, self._work_clock.mark()))

    def end_step(self) -> None:
        """End the step under way, and read all steps that are finished."""
        if self._open:
            self._unread.append(self._open)
            self._open = []
        while self._unread and self._is_finished(self._unread[0]):
            records = self._unread.popleft()
            step, end = self._read(records)
            self._waited_s += step.waited_s
            self._bytes_sent += sum(record.bytes_sent for record in records)
            self._last_end = end
            if self._left_out:
                self._left_out -= 1
            else:
                self.recent.append(step)

    def leave_out(self, steps: int) -> None:
        """Forget the recent steps, and take none of the next `steps` among them."""
        self.recent.clear()
        self._left_out = len(self._unread) + steps

    def read_totals(self) -> tuple[int, float]:
        """Return the bytes that all steps have sent, and the seconds of waiting in those that are finished."""
        pending = [records for records in (*self._unread, self._open) if records]
        bytes_sent = sum(record.bytes_sent for records in pending for record in records)
        waited_s = sum(self._read(records)[0].waited_s for records in pending if self._is_finished(records))
        return self._bytes_sent + bytes_sent, self._waited_s + waited_s

    def _is_finished(self, records: Sequence[_Record]) -> bool:
        return all(map(self._clock.has_passed, [records[-1].resumed, *(record.averaged for record in records)]))

    def _read(self, records: Sequence[_Record]) -> tuple[TimedStep, Any]:
        """Return the times of a finished step, and the mark of its end."""
        measure_s = self._clock.measure_s
        last = records[-1]
        since_last = partial(measure_s, last.resumed)
        end = max([last.resumed, *(record.averaged for record in records)], key=since_last)
        # Lanes without threads or streams hold up the backward pass. That counts as waiting, and not as compute.
        held_s = [*accumulate((measure_s(record.filled, record.resumed) for record in records), initial=0.0)]
        origin = records[0].filled if self._last_end is None else self._last_end
        filled_s = [measure_s(origin, record.filled) - held for record, held in zip(records, held_s, strict=False)]
        step = TimedStep(
            compute_s=max(filled_s[-1], _SHORTEST_S),
            waited_s=held_s[-1] + since_last(end),
            codec_s=sum(self._work_clock.measure_s(*marks) for record in records for marks in record.stages),
            leads_s=[filled_s[-1] - seconds for seconds in filled_s],
            buckets=[record.bucket for record in records],
        )
        return step, end
