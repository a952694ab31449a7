"""Reads the logs that the ranks of a script write while they are measured.

Each rank writes a file `rank-N.jsonl` (see `integrations/loop/measurement/step_log.py`). A line is an event, whose key
`event` gives its kind, such as `method`, `start`, `pause`, `report`, `print` or `end`.
"""

import json
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from statistics import fmean
from typing import Any

from decentral.experiment.results.paired_ratio import to_finite
from decentral.experiment.script_comparison.target import Target

Event = dict[str, Any]
TimedValue = tuple[float, float]
"""A time in seconds, and the value of the target's quantity at that time."""


@dataclass(frozen=True)
class RunLogs:
    """The logs of one run: the events of each rank, by rank."""

    events: dict[int, list[Event]]

    @classmethod
    def read(cls, folder: Path) -> "RunLogs":
        """Read the logs in a run's folder. The run may still be going on: an incomplete line is left out."""
        files = folder.glob("rank-*.jsonl")
        return cls({int(path.stem.removeprefix("rank-")): _read_events(path) for path in sorted(files)})

    def find(self, kind: str) -> dict[int, Event]:
        """Return each rank's last event of a kind, by rank; ranks without such an event are left out."""
        return {rank: event for rank, events in self.events.items() for event in events if event["event"] == kind}

    @property
    def method(self) -> str:
        """Description of the method; empty if no model was wrapped."""
        return next((event["method"] for event in self.find("method").values()), "")

    @property
    def has_own_ddp(self) -> bool:
        """Whether the script builds a DistributedDataParallel, in place of calling `wrap`."""
        return any(event.get("has_own_ddp") for event in self.find("method").values())

    @property
    def momentum(self) -> float | None:
        """The largest momentum of the optimizer and the method; None if no model was wrapped."""
        return next((event.get("momentum") for event in self.find("method").values()), None)

    @property
    def transport(self) -> str | None:
        """What carried the messages of all ranks, such as `gloo and shared memory`; None if none were sent."""
        names = {name for event in self.find("transports").values() for name in event["names"]}
        return " and ".join(sorted(names)) or None

    def list_values(self, target: Target, printed: Sequence[TimedValue]) -> list[list[TimedValue]]:
        """Return a list of (seconds of training, value) for each rank that has values of the target's quantity.

        Args:
            printed: (`time()`, value) for each match of the target's pattern in the command's whole output. These are
                used only if no rank has logged a match in its own output, and then count as the values of one rank.
        """
        if target.pattern is None:
            reported = [self._list_reported(rank, target.name) for rank in self.events]
            return [values for values in reported if values]
        if printing_ranks := self.find("print"):
            return [self._list_printed(rank, target) for rank in printing_ranks]
        if not printed:
            return []
        first_rank = self.events.get(0, [])
        return [[(_to_training_s(first_rank, at), value) for at, value in printed]]

    def _list_reported(self, rank: int, name: str) -> list[TimedValue]:
        """Return the values that a rank has reported under a name, as by `decentral.log_metrics`."""
        reports = [event for event in self.events[rank] if event["event"] == "report"]
        return [(event["seconds"], event["values"][name]) for event in reports if name in event["values"]]

    def _list_printed(self, rank: int, target: Target) -> list[TimedValue]:
        """Return the worst value that a rank printed after each step, since it may print a line for every rank."""
        prints = (event for event in self.events[rank] if event["event"] == "print")
        steps = [list(events) for _, events in groupby(prints, key=lambda event: event["step"])]
        clock = [event for event in self.events[rank] if event["event"] in ("start", "pause")]
        return [
            (_to_training_s(clock, events[-1]["time"]), target.choose_worst(event["value"] for event in events))
            for events in steps
        ]

    def list_names(self) -> list[str]:
        """Return the names of all numbers that were reported."""
        reports = (event for events in self.events.values() for event in events if event["event"] == "report")
        return sorted({name for event in reports for name in event["values"]})


def find_arrival(values: Iterable[Sequence[TimedValue]], target: Target) -> float | None:
    """Return the seconds of training until the last rank reached the target; None if any rank has not reached it."""
    arrivals = [next((at for at, value in rank_values if target.is_met(value)), None) for rank_values in values]
    known = [at for at in arrivals if at is not None]
    return max(known) if known and len(known) == len(arrivals) else None


def summarize_steps(ends: Sequence[Event]) -> dict[str, Any]:
    """Combine the ranks' `end` events into the fields of a `ScriptRun`, such as the slowest rank's time of a step."""
    return {
        "steps": min(end["steps"] for end in ends),
        "seconds": max(end["seconds"] for end in ends),
        "step_s": max(end["step_s"] for end in ends),
        "waited_s": to_finite(fmean(end["waited_s"] for end in ends)),
        "step_bytes": max(end["bytes"] for end in ends),
        "cpu_wait": max(end.get("cpu_wait", 0.0) for end in ends),
    }


def _to_training_s(events: Sequence[Event], at: float) -> float:
    """Convert a `time()` to the seconds that the rank with these events had trained by then, without its pauses."""
    began = next((event["time"] for event in events if event["event"] == "start"), at)
    pauses = [event for event in events if event["event"] == "pause" and event["ended"] > began]
    paused_s = sum(max(0.0, min(at, pause["ended"]) - max(began, pause["began"])) for pause in pauses)
    return float(max(0.0, at - began - paused_s))


def _read_events(path: Path) -> list[Event]:
    events = []
    for line in path.read_text(encoding="utf-8").splitlines():
        with suppress(ValueError):  # a line that is still being written
            events.append(json.loads(line))
    return events
