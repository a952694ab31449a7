"""Times the steps of a user's loop on one rank, for `decentral compare`, and ends the loop at a limit.

A rank writes a line of JSON when its clock starts, for each `log_metrics` or printed value, for each pause and at
the end. The clock starts after the first step, in which torch loads modules and ranks connect, and stands still while
the averaged model is evaluated. On a GPU the host runs ahead, so it waits for the GPU before each reading that is
reported; not after every step, which would make the loop slower than it is.
"""

import json
import re
import sys
from array import array
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import asdict, dataclass
from math import inf
from pathlib import Path
from socket import gethostname
from time import perf_counter, time
from typing import Any, NoReturn, Protocol, TypeVar

import torch

from decentral.integrations.loop.measurement.printed_values import watch_output
from decentral.runtime.cpu_wait import CpuWait
from decentral.runtime.launch.process_settings import count_cores
from decentral.runtime.transport.gpu.devices import CPU, synchronize

T = TypeVar("T")

STOP_FILE = "stop"
"""Name of the file by which `decentral compare` ends a run that has reached its target."""
SITE_FOLDER = Path(__file__).with_name("site")
"""On the PYTHONPATH of a script, it lets the steps of its own DDP be measured."""
LOOK_S = 0.5
"""Seconds between two checks for `STOP_FILE`."""
WARM_UP_SHARE = 5
MAX_WARM_UP = 10
"""The first fifth of the steps, and at most ten, are left out of the time of a step: they allocate memory."""
MIN_WARM_UP = 6
"""So many are left out if there are more. In the last of them, the tree all-reduce probes its links."""


@dataclass(frozen=True)
class Measurement:
    """What `decentral compare` asks of a run.

    Args:
        folder: where each rank writes its file.
        steps: the run ends after so many steps.
        seconds: the run ends after so many seconds of training.
        has_target: the run ends when `STOP_FILE` appears in the folder.
        pattern: finds the target's value in a line that a rank prints.
        may_advise: a script with plain DDP ends after a few steps of the hook, with what that has measured.
    """

    folder: str
    steps: int | None = None
    seconds: float | None = None
    has_target: bool = False
    pattern: str | None = None
    may_advise: bool = False

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> "Measurement":
        return cls(**json.loads(text))


class Ranks(Protocol):
    """What a measurement needs of a `World`."""

    @property
    def rank(self) -> int: ...

    @property
    def size(self) -> int: ...

    @property
    def is_first(self) -> bool: ...

    def broadcast_text(self, key: str, text: str, /) -> str: ...


def _locate_log(world: Ranks, measurement: Measurement) -> Path:
    return Path(measurement.folder) / f"rank-{world.rank}.jsonl"


class StepLog:
    """Records the steps of the first model that this rank trains, in the rank's file of JSON lines.

    Args:
        world: the world of all ranks, which end after the same step.
    """

    def __init__(self, world: Ranks, measurement: Measurement) -> None:
        self._rank = world.rank
        self._size = world.size
        self._world = world
        self._measurement = measurement
        self._folder = Path(measurement.folder)
        self._path = _locate_log(world, measurement)
        self._file = self._path.open("a", encoding="utf-8")
        self._device = CPU
        self._list_transports: Callable[[], Collection[str]] = tuple
        self._began: float | None = None
        self._cpu_wait = CpuWait()
        self._paused_s = 0.0
        self._pauses = 0
        self._pause_began = 0.0
        # Totals since the start, at the end of each step.
        self._ends = array("d")  # seconds of training
        self._waits = array("d")  # seconds of communication
        self._bytes = array("d")
        self._limit = measurement.steps or inf
        is_watched = measurement.seconds is not None or measurement.has_target
        self._next_look = 1 if is_watched else inf
        if measurement.pattern is not None:
            watch_output(re.compile(measurement.pattern), self._record_printed)

    @classmethod
    def open(cls, world: Ranks, measurement: Measurement) -> "StepLog | None":
        """Return the log of this rank; None if the rank has written a log before `decentral.shutdown`."""
        path = _locate_log(world, measurement)
        path.parent.mkdir(parents=True, exist_ok=True)
        return None if path.exists() else cls(world, measurement)

    def describe(
        self,
        method: str,
        list_transports: Callable[[], Collection[str]] = tuple,
        momentum: float | None = None,
        *,
        has_own_ddp: bool = False,
    ) -> None:
        """Record which method the loop runs, and at the end what `list_transports` says has carried its messages.

        Args:
            momentum: the largest momentum of the optimizer and the method.
            has_own_ddp: whether the script builds a DistributedDataParallel, in place of calling `wrap`.
        """
        self._list_transports = list_transports
        place = {"size": self._size, "host": gethostname(), "cores": count_cores()}
        self._write(event="method", method=method, momentum=momentum, has_own_ddp=has_own_ddp, **place)

    def advise(self, bits: float, ratio: float, speedup: float, **settings: object) -> None:
        """Record what the hook has measured in a script with plain DDP, and its settings."""
        self._write(event="advice", bits=bits, ratio=ratio, speedup=speedup, **settings)

    @property
    def seconds(self) -> float:
        """Seconds of training so far."""
        if self._began is None:
            return 0.0
        now = self._pause_began if self._pauses else perf_counter()
        return now - self._began - self._paused_s

    @contextmanager
    def pause(self, within: AbstractContextManager[T]) -> Iterator[T]:
        """Enter another context, and stop the clock until it ends."""
        if not self._pauses:
            self._catch_up()
            self._pause_began = perf_counter()
            began = time()
        self._pauses += 1
        try:
            with self._cpu_wait.pause():
                with within as value:
                    yield value
                synchronize(self._device)
        finally:
            self._pauses -= 1
            if not self._pauses and self._began is not None:
                self._paused_s += perf_counter() - max(self._pause_began, self._began)
                self._write(event="pause", began=began, ended=time())

    def report(self, values: Mapping[str, float]) -> None:
        """Record the numbers that the script has given to `decentral.log_metrics`."""
        self._catch_up()
        self._write(event="report", seconds=self.seconds, step=len(self._ends), values=values)

    def _record_printed(self, value: float) -> None:
        with self._path.open("a", encoding="utf-8") as file:  # a script may print after `decentral.shutdown`
            file.write(json.dumps({"event": "print", "time": time(), "step": len(self._ends), "value": value}) + "\n")

    def _catch_up(self) -> None:
        """Wait for the GPU, and count that time as a part of the last step."""
        if self._device != CPU:
            before = self.seconds
            synchronize(self._device)
            self._ends[-1] += self.seconds - before

    def end_step(self, waited_s: float, bytes_sent: int, device: torch.device = CPU) -> None:
        """Record the end of a step.

        Args:
            waited_s: seconds of communication since the first step; NaN if they are not known.
            bytes_sent: bytes sent since the first step.
            device: the model's device.

        Raises:
            SystemExit: the run has reached its limit.
        """
        self._device = device
        steps = len(self._ends) + 1
        if steps <= MAX_WARM_UP or steps >= self._next_look:
            synchronize(device)
        if self._began is None:
            self._began = perf_counter()
            self._write(event="start", time=time())
            self._cpu_wait.start()
        self._ends.append(self.seconds)
        self._waits.append(waited_s)
        self._bytes.append(bytes_sent)
        if steps >= self._limit or (steps >= self._next_look and self._is_over(steps)):
            self.stop(steps)

    def stop(self, steps: int) -> NoReturn:
        """End the log and the script."""
        self.close()
        if self._rank == 0:
            sys.stderr.write(f"decentral: stopped by `decentral compare` after {steps} steps\n")
        raise SystemExit(0)

    def _is_over(self, steps: int) -> bool:
        """Return whether the run ends here. Node 0 decides, and says after which step all look again."""
        next_look = self._choose_next_look(steps) if self._world.is_first else 0
        self._next_look = int(self._world.broadcast_text(f"compare/look/{steps}", str(next_look)))
        return self._next_look == steps

    def _choose_next_look(self, steps: int) -> int:
        """Return the step at which to check again whether the run is over; the present step if it is over now."""
        remaining_s = (self._measurement.seconds or inf) - self.seconds
        if remaining_s <= 0 or (self._measurement.has_target and (self._folder / STOP_FILE).exists()):
            return steps
        ahead_s = min(remaining_s, LOOK_S) if self._measurement.has_target else remaining_s
        steps_ahead = ahead_s * steps / max(self.seconds, 1e-9)
        # At most as many steps again as so far, since the first steps are slower.
        return steps + max(1, int(min(steps_ahead, steps)))

    def close(self) -> None:
        """Record the end of the run."""
        if self._file.closed:
            return
        steps = len(self._ends)
        if steps:
            self._catch_up()
            self._cpu_wait.stop()
            first = max(1, min(steps // WARM_UP_SHARE, MAX_WARM_UP))
            if steps > MIN_WARM_UP:
                first = max(first, MIN_WARM_UP)
            means = self._compute_means(first) if steps > first else {}
            self._write(event="transports", names=sorted(self._list_transports()))
            self._write(event="end", steps=steps, seconds=self._ends[-1], cpu_wait=self._cpu_wait.share, **means)
        self._file.close()

    def _compute_means(self, first: int) -> dict[str, float]:
        """Return the mean seconds, waiting time and bytes of a step, without the `first` steps."""
        names = {"step_s": self._ends, "waited_s": self._waits, "bytes": self._bytes}
        count = len(self._ends) - first
        return {name: (totals[-1] - totals[first - 1]) / count for name, totals in names.items()}

    def _write(self, **event: Any) -> None:
        if not self._file.closed:
            self._file.write(json.dumps(event) + "\n")
            self._file.flush()
