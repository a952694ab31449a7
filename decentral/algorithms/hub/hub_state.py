"""The State of hub methods; the symbols are those of `hub_method`."""

from dataclasses import dataclass, field

from torch import Tensor

from decentral.algorithms.asynchronous.asynchronous_method import AsynchronousState
from decentral.algorithms.sixteen_bits import describe_rounded
from decentral.interface.peer import Payload


@dataclass(slots=True)
class Job:
    changes: int  # k'
    start: Tensor | None  # (d,) the x that was sent, if the method keeps it


@dataclass(slots=True, eq=False)
class Result:
    """The result of a job, at the hub."""

    node: int
    job: Job
    vector: Tensor  # (d,)

    def delay(self, state: "HubState") -> int:
        """Return tau."""
        return state.changes - self.job.changes


@dataclass(slots=True, kw_only=True)
class HubState(AsynchronousState):
    """State of hub methods: the first group of fields is used at the hub, the second at the other nodes."""

    changes: int = 0  # k
    computed: int = 0  # gradients computed for the hub so far
    handed_out: int = 0  # jobs so far
    handed_at: dict[int, int] = field(default_factory=dict)  # by node, that number after its last job
    jobs: dict[int, list[Job]] = field(default_factory=dict)  # outstanding ones by node, in the order of its work
    held: list[Result] = field(default_factory=list)  # results that no update has used yet
    free: list[int] = field(default_factory=list)  # nodes of returned jobs, for each of which another job is due
    gone: list[int] = field(default_factory=list)  # nodes that have finished their steps
    order: list[int] = field(default_factory=list)  # next nodes to get a job, if shuffled
    begins: bool = True  # whether the first jobs of a segment are still to be handed out

    done: int = -1  # gradients computed in the current job; -1 without one
    start: Tensor  # (d,) the model with which that job began
    loss: Tensor  # (1,) of the last minibatch; at the hub, of the last result

    mark: Tensor  # (1,) payload of a refusal
    compression: str = "none"  # of jobs and results

    def kinds(self) -> tuple[Payload, ...]:
        """Return a payload of each kind, for its shapes: a vector with its loss (a job or a result), and a refusal."""
        return (describe_rounded(self.x, self.compression), self.loss), (self.mark,)

    def outstanding_versions(self) -> list[int]:
        """Return k' of all outstanding jobs."""
        return [job.changes for jobs in self.jobs.values() for job in jobs]

    def busy_nodes(self, *, include_held: bool) -> list[int]:
        """Return the nodes of all jobs that still count as outstanding; `include_held` adds those of held results."""
        busy = [node for node, jobs in self.jobs.items() for _ in jobs]
        return busy + self.free + ([result.node for result in self.held] if include_held else [])
