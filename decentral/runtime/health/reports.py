"""The report that each rank writes about itself to the job's store, about once a second.

`decentral status` shows the reports, and nodes read each other's. A *jump* is an unusually large step or gradient. If
most nodes show a similar one, it belongs to the training; otherwise it is a *spike* of one node (`corroboration.py`).
"""

import json
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from typing import NamedTuple, Self

from torch.distributed import Store  # type: ignore[attr-defined]

_LATEST_RUN = "reports/latest run"


class Activity(StrEnum):
    """What a node is doing at present."""

    STARTING = "starting"
    TRAINING = "training"
    WAITING = "waiting"  # for neighbors, or for all at the end of a segment
    EVALUATING = "evaluating"
    COMING_BACK = "coming back"
    ENDED = "ended"


class Jump(NamedTuple):
    """A change that is far larger than a node's earlier ones."""

    size: float
    number: int  # counts the jumps of all nodes in the run, in the order in which they were reported


@dataclass
class Report:
    """The state of one rank. The training thread sets most fields, and the rank's `Reporter` sends them."""

    host: str
    number: int = 0  # changes with every report, so that a reader can tell a new one
    activity: str = Activity.STARTING
    activity_s: float = 0.0  # time since the activity began or a step ended
    steps: int = 0  # the node's own count
    effects: int = 0  # communications that the step under way has begun; with `steps`, it tells how far the node is
    job_step: int | None = None  # the mean steps of a node; set only by a user's loop with an asynchronous method
    steps_per_s: float = 0.0
    waiting_share: float = 0.0  # the fraction of the recent time that was spent in communication
    lasting_wait: float | None = None  # the same in the last window of `waiting.py`, and by the device's clock
    neighbors: list[int] = field(default_factory=list)  # the nodes with which this node is linked now
    lost_neighbors: list[int] = field(default_factory=list)
    pass_steps: float | None = None  # steps that free-running streams take for a pass over the model
    pass_limit: str | None = None  # what keeps those passes from being faster
    # The keys of these two are the quantities that `spike_guard` measures, "step" and "gradient".
    usual: dict[str, float] = field(default_factory=dict)  # the largest change that is ordinary for this node
    jumps: dict[str, Jump] = field(default_factory=dict)  # the node's latest jump, while that is recent

    @classmethod
    def from_text(cls, text: bytes) -> Self:
        """Parse a report from the JSON that `Reports.write` has stored."""
        fields = json.loads(text)
        fields["jumps"] = {quantity: Jump(*jump) for quantity, jump in fields["jumps"].items()}
        return cls(**fields)


@dataclass(frozen=True)
class Reports:
    """Reads and writes the reports of one run in the store. The methods raise StoreError if the store is gone.

    Args:
        store: the store that all ranks of the job and their supervisors share.
        run: the number of the run in the job, which is called `epoch` elsewhere. A comparison has several runs.
        nodes: the number of the job's nodes, including those of `transport.vacant`, which may join later.
        index: if nodes have several ranks, which rank of each node these reports are from.
    """

    store: Store
    run: int
    nodes: int
    index: int = 0

    @classmethod
    def find_latest(cls, store: Store) -> Self | None:
        """Return the reports of the nodes' first ranks in the run that has begun last; None before any run."""
        if not store.check([_LATEST_RUN]):
            return None
        run, nodes = json.loads(store.get(_LATEST_RUN))
        return cls(store, run, nodes)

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
        """Count one more jump in the run, and return its `Jump.number`."""
        return int(self.store.add(self._name_key("jumps"), 1))

    def _name_key(self, name: int | str) -> str:
        return f"reports/{self.run}/{self.index}/{name}"
