"""What the manual keeps of each run of `fine_tuning.py`: a line of fine-tuning.json, and a row of its table."""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple


class Summary(NamedTuple):
    """The figures of one run."""

    program: str
    rate: float
    is_killed: bool  # whether a host was killed halfway
    steps: list[int]  # of each host
    longest_step_s: float
    peak_bytes: int
    seconds: list[float]  # of each evaluation; the first is of the pretrained model
    losses: list[float]

    def format_row(self) -> str:
        cells = [
            self.program + ", a host killed" * self.is_killed,
            f"{self.rate:g}",
            ", ".join(map(str, self.steps)),
            f"{self.longest_step_s:.0f}",
            f"{self.peak_bytes / 1e9:.1f}",
            *(f"{loss:.3f}" for loss in self.losses[1:]),
        ]
        return f"| {' | '.join(cells)} |"


def find_best(runs: Iterable[Summary]) -> Summary:
    return min(runs, key=lambda run: run.losses[-1])


def write_summaries(path: Path, runs: Iterable[Summary]) -> None:
    path.write_text("[\n" + ",\n".join(json.dumps(run._asdict()) for run in runs) + "\n]\n")


def read_summaries(path: Path) -> list[Summary]:
    return [Summary(**fields) for fields in json.loads(path.read_text())]
