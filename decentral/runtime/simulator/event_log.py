"""Event log of a simulated run, from which it can be replayed: a line of JSON for each event.

    {"event": "run", "nodes": 8}                                                                     the first line
    {"event": "gradient", "node": 3, "number": 0, "from_s": 0.0, "until_s": 0.01}
    {"event": "message", "from": 3, "to": 4, "number": 0, "at_s": 0.0, "tries": 1, "arrivals_s": [0.02], "free_s": 0.01}
    {"event": "taken", "node": 4, "at_s": 0.02, "pushes": {"3": 0}}                                by sender, its step
    {"event": "duplicate", "node": 4, "at_s": 0.07, "from": 3, "number": 0}
    {"event": "step", "node": 3, "at_s": 0.01}
    {"event": "down", "node": 2, "at_s": 0.5, "rejoin": "own"}, {"event": "up", "node": 2, "at_s": 0.9}

An infinite time is null. Numbers count from 0, for each node or link. A replay reads gradients, messages and outages;
all else follows from them.
"""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from math import inf
from os import SEEK_END
from pathlib import Path
from typing import Any, NamedTuple, TextIO

from decentral.errors import ConfigError
from decentral.runtime.simulator.outages import Intervals, Outages


class Transfer(NamedTuple):
    """What became of one message on its link."""

    arrivals_s: tuple[float, ...]  # of each copy that arrived; all but the first are duplicates
    free_s: float  # when the link is free for the next message
    tries: int  # how often the message was sent


@dataclass(frozen=True)
class EventLog:
    """Writer of the event log. Lines are in the order of the simulation, so their times need not ascend.

    Frequent events are formatted by hand, to the same bytes as by `json.dumps`, which is five times slower.
    """

    file: TextIO

    def write_start(self, nodes: int) -> None:
        """Write the first line."""
        self.write_event("run", nodes=nodes)

    def write_gradient(self, node: int, number: int, from_s: float, until_s: float) -> None:
        """Write the beginning and end of a gradient."""
        times = f'"from_s":{_format_time(from_s)},"until_s":{_format_time(until_s)}'
        self.file.write(f'{{"event":"gradient","node":{node},"number":{number},{times}}}\n')

    def write_message(self, sender: int, receiver: int, number: int, at_s: float, transfer: Transfer) -> None:
        """Write when a message was handed to its link, and its outcome."""
        arrivals = ",".join(map(_format_time, transfer.arrivals_s))
        self.file.write(
            f'{{"event":"message","from":{sender},"to":{receiver},"number":{number},"at_s":{_format_time(at_s)},'
            f'"tries":{transfer.tries},"arrivals_s":[{arrivals}],"free_s":{_format_time(transfer.free_s)}}}\n'
        )

    def write_taken(self, node: int, at_s: float, steps: Mapping[int, int]) -> None:
        """Write which pushes a node has polled; `steps` has, by sender, the sender's step at the push."""
        pushes = ",".join([f'"{sender}":{step}' for sender, step in steps.items()])
        self.file.write(f'{{"event":"taken","node":{node},"at_s":{_format_time(at_s)},"pushes":{{{pushes}}}}}\n')

    def write_step(self, node: int, at_s: float) -> None:
        """Write that a node finished a step."""
        self.file.write(f'{{"event":"step","node":{node},"at_s":{_format_time(at_s)}}}\n')

    def length(self) -> int:
        """Flush the log, and return its length in bytes."""
        self.file.flush()
        return self.file.tell()

    def truncate(self, length: int) -> None:
        """Cut the log back to an earlier length, and continue it there.

        Raises:
            ConfigError: the log is shorter.
        """
        size = self.file.seek(0, SEEK_END)
        if size < length:
            raise ConfigError(
                f"the event log has {size} bytes, and had {length} when the checkpoint was written; required: the "
                "events.jsonl of the run that is resumed"
            )
        self.file.seek(length)
        self.file.truncate()

    def write_event(self, event: str, **fields: Any) -> None:
        """Write an event of any kind, with `fields` as its further keys."""
        self.file.write(json.dumps({"event": event, **fields}, separators=(",", ":"), allow_nan=False) + "\n")


@dataclass(frozen=True)
class RecordedRun:
    """The times of an earlier run, read from its event log, to be replayed.

    Attributes:
        source: name of the log, for error messages.
        gradients: by node and number, when the gradient began and ended.
        messages: by sender, receiver and number.
        outages: by node.
    """

    source: str
    nodes: int
    gradients: dict[tuple[int, int], tuple[float, float]]
    messages: dict[tuple[int, int, int], Transfer]
    outages: dict[int, list[Outages]] = field(default_factory=dict)

    @classmethod
    def read(cls, path: Path) -> "RecordedRun":
        """Read an event log from a file.

        Raises:
            ConfigError: the file cannot be read, or is not an event log.
        """
        try:
            with path.open(encoding="utf-8") as file:
                return cls.parse(str(path), file)
        except (OSError, UnicodeDecodeError) as error:
            raise ConfigError(f"{path} cannot be read: {error}; required: the events.jsonl of a run") from error

    @classmethod
    def parse(cls, source: str, lines: Iterable[str]) -> "RecordedRun":
        """Read an event log from its lines."""
        run: RecordedRun | None = None
        outage_boundaries: dict[tuple[int, str], list[float]] = {}  # by node and way to rejoin
        for number, line in enumerate(lines, 1):
            try:
                event = json.loads(line)
                if run is None:
                    run = cls(source, event["nodes"], {}, {})
                run._add_event(event, outage_boundaries)
            except (ValueError, KeyError, TypeError) as error:
                raise ConfigError(f"{source}:{number}: not a line of a simulated run's event log") from error
        if run is None:
            raise ConfigError(f"{source} is empty; required: the events.jsonl of a run")
        for (node, rejoin), boundaries in outage_boundaries.items():
            outages = Outages(Intervals(boundaries), "own" if rejoin == "own" else "neighbor")
            run.outages.setdefault(node, []).append(outages)
        return run

    def _add_event(self, event: dict[str, Any], outage_boundaries: dict[tuple[int, str], list[float]]) -> None:
        match event["event"]:
            case "gradient":
                times_s = float(event["from_s"]), _parse_time(event["until_s"])
                self.gradients[event["node"], event["number"]] = times_s
            case "message":
                arrivals = tuple(_parse_time(arrival_s) for arrival_s in event["arrivals_s"])
                transfer = Transfer(arrivals, _parse_time(event["free_s"]), event["tries"])
                self.messages[event["from"], event["to"], event["number"]] = transfer
            case "down" | "up":
                outage_boundaries.setdefault((event["node"], event["rejoin"]), []).append(float(event["at_s"]))

    def gradient_end_s(self, node: int, number: int, at_s: float) -> float:
        """Return when a node's gradient was finished.

        Raises:
            ConfigError: the gradient began at another time, or not at all.
        """
        what = f"gradient {number} of node {node}"
        if (node, number) not in self.gradients:
            raise self._other_run_error(f"it has no {what}")
        from_s, until_s = self.gradients[node, number]
        if from_s != at_s:
            raise self._other_run_error(f"{what} begins at {at_s:g} s, but began at {from_s:g} s")
        return until_s

    def transfer(self, sender: int, receiver: int, number: int, at_s: float) -> Transfer:
        """Return the outcome of a message.

        Raises:
            ConfigError: the recorded message had arrived before `at_s`, or was never sent.
        """
        what = f"message {number} from node {sender} to node {receiver}"
        transfer = self.messages.get((sender, receiver, number))
        if transfer is None:
            raise self._other_run_error(f"it has no {what}")
        arrival_s = transfer.arrivals_s[0]
        if arrival_s < at_s:
            raise self._other_run_error(f"{what} is sent at {at_s:g} s, but arrived at {arrival_s:g} s")
        return transfer

    def _other_run_error(self, how: str) -> ConfigError:
        return ConfigError(
            f"{self.source} belongs to another run: {how}; replay it with the experiment, the method and the seed of "
            "that run"
        )


# Most times recur: a node sends to all neighbors at once, and an event begins when another ends.
@lru_cache(256)
def _format_time(at_s: float) -> str:
    return float.__repr__(at_s) if at_s < inf else "null"


def _parse_time(at_s: float | None) -> float:
    return inf if at_s is None else float(at_s)
