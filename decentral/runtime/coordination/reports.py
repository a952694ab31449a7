"""The report that each rank writes about itself to the job's store, about once a second.

Only that rank writes it. `decentral status` shows the reports, a barrier reads those of absent ranks, and a supervisor
those of its own. A *jump* is an unusually large step or gradient. If most nodes show a similar one, it belongs to the
training; otherwise it is a *spike* of one node (`health/corroboration.py`).
"""

import json
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple, Self

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.transport.store.operations import read_values

_LATEST_RUN = "reports/latest run"


class Activity(StrEnum):
    """What a node is doing at present."""

    STARTING = "starting"
    TRAINING = "training"
    WAITING = "waiting"  # for neighbors, or for all at the end of a segment
    EVALUATING = "evaluating"
    COMING_BACK = "coming back"
    ENDED = "ended"


class Position(NamedTuple):
    """How far a rank is in a user's script. A later position compares as greater."""

    loops: int = 0  # calls of `optimizer.steps`
    rounds: int = 0  # completed, or held up by a neighbor; 0 with an asynchronous method
    averages: int = 0  # entries into `evaluate_averaged` and exits from it, since the other two have last changed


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
    position: Position = field(default_factory=Position)
    begun_steps: int = 0  # by this process, whatever it has loaded
    begun_rounds: dict[str, int] = field(default_factory=dict)  # that neighbors must take part in, by run of the job
    waited_s: float = 0.0  # for which the rank has been waiting for others now
    has_finished: bool = False  # whether the rank has ended its training normally
    first_gradient: str = ""  # a fingerprint of the rank's first gradient
    step_inputs: int = 0  # the numbers in the model's first argument, in a mean one of the first steps
    collectives: int = 0  # grows with each collective of the script
    collective: str = ""  # the one in which a pass of `optimizer.steps` waits
    effects: int = 0  # communications that the step under way has begun; with `steps`, it tells how far the node is
    job_step: int | None = None  # the mean steps of a node; set only by a user's loop with an asynchronous method
    steps_per_s: float = 0.0
    waiting_share: float = 0.0  # the fraction of the recent time that was spent in communication
    lasting_wait: float | None = None  # the same in the last window of `waiting.py`, and by the device's clock
    neighbors: list[int] = field(default_factory=list)  # the nodes with which this node is linked now
    lost_neighbors: list[int] = field(default_factory=list)
    pass_steps: float | None = None  # steps that asynchronous streams take for a pass over the model
    pass_limit: str | None = None  # what keeps those passes from being faster
    # The keys of these two are the quantities that `spike_guard` measures, "step" and "gradient".
    usual: dict[str, float] = field(default_factory=dict)  # the largest change that is ordinary for this node
    jumps: dict[str, Jump] = field(default_factory=dict)  # the node's latest jump, while that is recent

    @property
    def progress(self) -> tuple[object, ...]:
        """A value that changes whenever the rank gets further in its training or its script."""
        return self.steps, self.position, self.begun_steps, self.begun_rounds

    @property
    def shown_step(self) -> int:
        """The job's step as this rank knows it."""
        return self.steps if self.job_step is None else self.job_step

    @classmethod
    def from_text(cls, text: str) -> Self:
        """Parse a report from the JSON that `Reports.write` has stored."""
        fields = json.loads(text)
        fields["jumps"] = {quantity: Jump(*jump) for quantity, jump in fields["jumps"].items()}
        fields["position"] = Position(*fields["position"])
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
        self.store.set(self.name_key(node), json.dumps(vars(report), separators=(",", ":")))

    def read(self, node: int) -> Report | None:
        """Return the latest report of a node; None if it has none."""
        return self.read_many([node])[0]

    def read_many(self, nodes: Iterable[int]) -> list[Report | None]:
        """Return what `read` would for each of some nodes, in fewer round trips."""
        texts = read_values(self.store, [*map(self.name_key, nodes)])
        return [None if text is None else Report.from_text(text) for text in texts]

    def read_job_step(self, nodes: Iterable[int]) -> int:
        """Return the largest step that some nodes have trained to. A checkpoint that is only loaded does not count."""
        return max((report.shown_step for report in self.read_many(nodes) if report and report.steps), default=0)

    def count_waiting(self, change: int = 0) -> int:
        """Change the number of ranks that wait for fresh reports, and return it."""
        return int(self.store.add(self.name_key("waiting"), change))

    def count_jump(self) -> int:
        """Count one more jump in the run, and return its `Jump.number`."""
        return int(self.store.add(self.name_key("jumps"), 1))

    def name_key(self, name: int | str) -> str:
        """Return a key of the store that belongs to this run and index."""
        return f"reports/{self.run}/{self.index}/{name}"
