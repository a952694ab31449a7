"""What each rank writes of itself to the job's store, about once a second."""

import json
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from typing import NamedTuple, Self

from torch.distributed import Store  # type: ignore[attr-defined]

_LATEST_RUN = "reports/latest run"


class Activity(StrEnum):
    """What a node does."""

    STARTING = "starting"
    TRAINING = "training"
    WAITING = "waiting"  # for neighbors, or for all at the end of a segment
    EVALUATING = "evaluating"
    COMING_BACK = "coming back"
    ENDED = "ended"


class Jump(NamedTuple):
    """A change that is far larger than a node's earlier ones."""

    size: float
    number: int  # among the jumps of the run, in the order in which they were reported


@dataclass
class Report:
    """The state of one rank. Its own thread sets the fields, and its `Reporter` sends them."""

    host: str
    number: int = 0  # differs from that of the report before
    activity: str = Activity.STARTING
    activity_s: float = 0.0  # for which the node has done that without a step
    steps: int = 0  # the node's own
    effects: int = 0  # how often the step under way has begun to communicate
    job_step: int | None = None  # if that is another number
    steps_per_s: float = 0.0
    waiting_share: float = 0.0  # of the recent time
    neighbors: list[int] = field(default_factory=list)  # with which the node is linked
    lost_neighbors: list[int] = field(default_factory=list)
    pass_steps: float | None = None  # of free-running streams
    pass_limit: str | None = None
    usual: dict[str, float] = field(default_factory=dict)  # by quantity, the largest change that is like the node's own
    jumps: dict[str, Jump] = field(default_factory=dict)  # by quantity, a recent one

    @classmethod
    def from_text(cls, text: bytes) -> Self:
        """Read a report as it is stored."""
        fields = json.loads(text)
        return cls(**fields | {"jumps": {name: Jump(*jump) for name, jump in fields["jumps"].items()}})


@dataclass(frozen=True)
class Reports:
    """The reports of one run, by the ranks that have one index in their nodes; raises RuntimeError as a store does.

    Args:
        store: which all ranks of the job, and their supervisors, share.
        run: number of the run in the job.
        nodes: the job's number, with the vacant ones.
    """

    store: Store
    run: int
    nodes: int
    index: int = 0

    @classmethod
    def find_latest(cls, store: Store) -> Self | None:
        """Return those of the first ranks in the run that has begun last; None before any."""
        return cls(store, *json.loads(store.get(_LATEST_RUN))) if store.check([_LATEST_RUN]) else None

    def announce_run(self) -> None:
        """Make this the run that `find_latest` finds."""
        self.store.set(_LATEST_RUN, json.dumps([self.run, self.nodes]))

    def write(self, node: int, report: Report) -> None:
        """Replace the report of a node."""
        self.store.set(self._name_key(node), json.dumps(asdict(report), separators=(",", ":")))

    def read(self, node: int) -> Report | None:
        """Return the latest report of a node; None if it has none."""
        key = self._name_key(node)
        return Report.from_text(self.store.get(key)) if self.store.check([key]) else None

    def count_jump(self) -> int:
        """Return the number of a new jump."""
        return int(self.store.add(self._name_key("jumps"), 1))

    def _name_key(self, name: int | str) -> str:
        return f"reports/{self.run}/{self.index}/{name}"
