"""Reads what the ranks of a run have written down (`decentral.integrations.loop.measurement.step_log`)."""

import json
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from statistics import mean
from typing import Any

from decentral.experiment.scripts.target import Target

Event = dict[str, Any]
Sighting = tuple[float, float]
"""Seconds of training, and the value seen then."""


@dataclass(frozen=True)
class RunLogs:
    """The events of each rank, by its number."""

    events: dict[int, list[Event]]

    @classmethod
    def read(cls, folder: Path) -> "RunLogs":
        """Read a run that may still go on: a last line that is not whole yet is left out."""
        files = folder.glob("rank-*.jsonl")
        return cls({int(path.stem.removeprefix("rank-")): _read_events(path) for path in sorted(files)})

    def find(self, kind: str) -> dict[int, Event]:
        """Return the last event of a kind of each rank that has one."""
        found = {rank: [event for event in events if event["event"] == kind] for rank, events in self.events.items()}
        return {rank: own[-1] for rank, own in found.items() if own}

    @property
    def method(self) -> str:
        """Description of the method; empty if no model was wrapped."""
        return next((event["method"] for event in self.find("method").values()), "")

    @property
    def transport(self) -> str | None:
        """What carried the messages of all ranks, such as `gloo and shared memory`; None if none were sent."""
        names = {name for event in self.find("transports").values() for name in event["names"]}
        return " and ".join(sorted(names)) or None

    def list_values(self, target: Target, printed: Sequence[Sighting]) -> list[list[Sighting]]:
        """Return the values of the target's number that each rank has reported, without ranks that report none.

        Args:
            printed: by `time()`, the values that the target's pattern found in the output of all ranks; they count as
                those of one rank, and only if no rank has seen its own.
        """
        if target.pattern is not None:
            if ranks := self.find("print"):
                return [self._list_printed(rank, target) for rank in ranks]
            return [[(_to_training_s(self.events.get(0, []), at), value) for at, value in printed]] if printed else []
        reports = [[event for event in events if event["event"] == "report"] for events in self.events.values()]
        values = [
            [(event["seconds"], event["values"][target.name]) for event in own if target.name in event["values"]]
            for own in reports
        ]
        return [own for own in values if own]

    def _list_printed(self, rank: int, target: Target) -> list[Sighting]:
        """Return the worst value that a rank has printed after each step: it may print a line for every rank."""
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


def find_arrival(values: Iterable[Sequence[Sighting]], target: Target) -> float | None:
    """Return the seconds of training after which the last rank has reached the target; None if one has not."""
    arrivals = [next((at for at, value in own if target.is_met(value)), None) for own in values]
    known = [at for at in arrivals if at is not None]
    return max(known) if known and len(known) == len(arrivals) else None


def summarize_steps(ends: Sequence[Event]) -> dict[str, float]:
    """Combine the ranks' means of a step: the slowest rank's time, the mean wait, and the bytes of the busiest."""
    return {
        "steps": min(end["steps"] for end in ends),
        "seconds": max(end["seconds"] for end in ends),
        "step_s": max(end["step_s"] for end in ends),
        "waited_s": mean(end["waited_s"] for end in ends),
        "step_bytes": max(end["bytes"] for end in ends),
    }


def _to_training_s(events: Sequence[Event], at: float) -> float:
    """Return how long the rank with these events had trained at some `time()`."""
    began = next((event["time"] for event in events if event["event"] == "start"), at)
    pauses = [event for event in events if event["event"] == "pause" and event["ended"] > began]
    paused_s = sum(max(0.0, min(at, each["ended"]) - max(began, each["began"])) for each in pauses)
    return float(max(0.0, at - began - paused_s))


def _read_events(path: Path) -> list[Event]:
    events = []
    for line in path.read_text(encoding="utf-8").splitlines():
        with suppress(ValueError):
            events.append(json.loads(line))
    return events
