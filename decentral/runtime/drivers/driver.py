"""The interface of drivers, which host nodes, advance their steps and answer the effects that the steps await.

A step is a coroutine, and an effect is what it awaits, such as a gradient or an exchange. `RankDriver` hosts the one
node of a real process; a `Simulator` hosts all nodes. The functions at the end are rules that all drivers share.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from time import perf_counter
from types import MappingProxyType
from typing import Any

from torch import Tensor

from decentral.interface.peer import AllReduce, Effect, Gradient, Payload
from decentral.interface.processor import Processor
from decentral.patches.error_texts import is_missing_event_loop
from decentral.runtime.handover import Handover, Return
from decentral.runtime.transport.frames import count_frame_bytes

Step = Coroutine[Any, Any, Tensor]
"""A running step of a node; its result is the minibatch loss `()`."""

GradientFunction = Callable[..., Any]
"""Answers `Gradient` for a node: returns the loss and flat gradient of its next minibatch at a point `(d,)`.

For any other `Computation`, it is called with the point and the computation, and returns that computation's answer.
"""

PENDING = object()
"""What a simulator returns in place of the answer to an effect that cannot be answered yet."""


@dataclass(frozen=True, slots=True)
class FinishedStep:
    """What `advance_step` returns in place of an effect when the step has ended, with the minibatch loss `()`."""

    loss: Tensor


def advance_step(step: Step, answer: object) -> Effect[Any] | FinishedStep:
    """Send a step the answer to its last effect, or None at its start; return its next effect, or its end.

    Raises:
        TypeError: the step awaited something that is not an effect.
    """
    try:
        effect = step.send(answer)
    except StopIteration as done:
        return FinishedStep(done.value)
    except RuntimeError as error:
        if not is_missing_event_loop(error):
            raise
        raise TypeError(_describe_non_effect(step, "an asyncio call")) from error
    if not isinstance(effect, Effect):
        step.close()
        raise TypeError(_describe_non_effect(step, f"something that yields {effect!r}"))
    return effect


def _describe_non_effect(step: Step, awaited: str) -> str:
    name = getattr(step, "__qualname__", "step")
    kinds = (*Effect.__subclasses__(), Gradient)
    # A set, since a dataclass with slots replaces its original class, which stays a subclass for a while.
    effects = ", ".join(sorted({kind.__name__ for kind in kinds if kind.__module__ == Effect.__module__}))
    return f"{name} awaited {awaited}; a step may await effects only ({effects}), through the methods of its peer"


class AsynchronousRun(ABC):
    """What a simulator needs of a run in which each node steps at its own pace; the training loop implements it.

    The simulator runs one segment at a time: the part of a run between two checkpoints. Times are seconds since the run
    began, on the simulator's clock.
    """

    elapsed_s: float = 0.0  # when this segment begins; the driver sets it to the segment's end
    simulator_state: Mapping[int, Any] | None = None  # by node; the simulator keeps it here between segments

    @abstractmethod
    def begin_step(self, node: int, now_s: float) -> Step | None:
        """Return a node's next step, or None if it has made all steps of the run or of this segment."""

    @abstractmethod
    def end_step(self, node: int, loss: Tensor, now_s: float) -> None:
        """Record the end of a node's step, with the loss `()`."""

    @abstractmethod
    def serve(self, node: int) -> Step:
        """Return the step that answers other nodes after a node's last step; it is closed once all nodes are done."""

    def next_snapshot_s(self) -> float:
        """Return the time of the next model snapshot; infinite if there is none."""
        return inf

    def snapshot_models(self, now_s: float) -> None:  # noqa: B027  a run need not have snapshots
        """Take a snapshot of the hosted nodes' models."""

    def rejoin(self, node: int, now_s: float) -> tuple[Sequence[int], int] | None:  # noqa: ARG002
        """Copy a neighbor's model to a node that was down.

        Returns:
            The node's neighbors, beginning with that one, and the bytes of the model. None if nothing was copied.
        """
        return None

    @property
    @abstractmethod
    def is_timed(self) -> bool:
        """Whether the run ends at a time, when nodes may still be waiting; if not, each node makes all of its steps."""


class Driver(ABC):
    """Answers effects for the nodes it hosts: one in a real process, all of them in a simulator.

    `mean` and `gather` are for measurement between rounds; no algorithm can reach them.
    """

    hosted_nodes: tuple[int, ...]  # the nodes of this process, ascending
    bytes_sent: dict[int, int]  # by each hosted node so far, headers included
    lost_neighbors: Mapping[int, Collection[int]] = MappingProxyType({})
    """By hosted node, the neighbors that it goes on without at present, if the run survives failures."""
    bridges: Mapping[int, Mapping[int, float]] = MappingProxyType({})
    """By hosted node and the node at the other end, the mixing weights of new links around lost neighbors."""
    processors: Mapping[int, Processor] = MappingProxyType({})
    """By hosted node, what its responder runs on, if the driver has responders."""
    down_nodes: Collection[int] = ()
    """Hosted nodes that are in an outage of an asynchronous simulation."""
    time_all_reduce: Callable[[Sequence[int], int], float] | None = None
    """Returns the seconds of an all-reduce, given its members and bytes, if the driver's time is virtual."""
    _unmeasured: Collection[int] = ()  # see `measure_without`

    def pop_lost_neighbors(self, node: int) -> list[int]:  # noqa: ARG002
        """Return the neighbors that a hosted node has lost since the last call, even if they have rejoined since."""
        return []

    def find_component(self, node: int) -> tuple[int, ...] | None:  # noqa: ARG002
        """Return the nodes that train together with a hosted node, itself included; None if all nodes always do."""
        return None

    def rejoin(self, round: int, rounds: int | None, hand_over: Callable[[], Handover]) -> Return | None:  # noqa: ARG002
        """Let nodes that have failed take part again, before a round, if the run survives failures.

        Args:
            round: the next round; in an asynchronous run, the number of the segment.
            rounds: number of rounds of the run; None in an asynchronous run.
            hand_over: returns the state of the hosted node, for a neighbor that rejoins.

        Returns:
            The round and the snapshot with which the hosted node goes on, if the others had gone on without it.

        Raises:
            LostNeighborError: the others had gone on without the hosted node, and no neighbor answers.
        """
        return None

    def restore_nodes(self, nodes: Mapping[int, Any]) -> None:  # noqa: B027  most drivers have no node that fails
        """Before a round, give each simulated node that rejoins a neighbor's state; `nodes` has each `Node`."""

    @property
    def stepping_nodes(self) -> tuple[int, ...]:
        """The hosted nodes that take the next round: all but those that have failed in a simulation."""
        return self.hosted_nodes

    @property
    def is_evicted(self) -> bool:
        """Whether the others go on without the hosted node at present."""
        return False

    def measure_without(self, nodes: Collection[int]) -> None:
        """Leave nodes without a model to measure out of `add_up`, `mean` and `living_nodes`, until the next call."""
        self._unmeasured = nodes

    def synchronize(self) -> None:  # noqa: B027  most drivers leave nothing under way
        """Wait until all work begun on a GPU has ended; called before a clock is stopped or a value is read.

        Raises:
            LostNeighborError: a neighbor did not answer in time, so the work cannot end.
        """

    def finish_exchanges(self) -> None:  # noqa: B027  some drivers answer no Post
        """Put the answers of all exchanges under way into their tickets, so that States can be saved; between rounds.

        Neighbors need only reach the same round. No bit of the run changes, and no virtual time passes.

        Raises:
            LostNeighborError: a neighbor failed or timed out.
        """

    def read_clock(self) -> float:
        """Return the seconds, from an arbitrary start, of the clock that measures training."""
        return perf_counter()

    @property
    def transports(self) -> frozenset[str]:
        """Names of the transports that carry the algorithm's messages; empty in a simulator."""
        return frozenset()

    @property
    @abstractmethod
    def living_nodes(self) -> tuple[int, ...]:
        """Nodes, ascending, that took part in the last `mean` or `gather`: all, unless the run survived a failure."""

    def get_piece_device(self, x: Tensor) -> str:
        """Return the type of device for which all nodes cut a vector such as `x` into pieces; see `pieces.py`."""
        return x.device.type

    @abstractmethod
    def add_up(self, vectors: Mapping[int, Tensor]) -> Tensor:
        """Return the sum of the living nodes' vectors `(d,)`; `vectors` has the vector of each hosted node."""

    def add_up_all(self, vectors: Mapping[int, Tensor]) -> Tensor:
        """Return a sum as `add_up` does; on real ranks, it includes the nodes named to `measure_without`."""
        return self.add_up(vectors)

    @abstractmethod
    def mean(self, vectors: Mapping[int, Tensor], weights: Mapping[int, float] | None = None) -> Tensor:
        """Return the mean of the living nodes' vectors `(d,)`; `vectors` has the vector of each hosted node.

        With `weights`, by hosted node, the sum of the vectors is divided by the sum of the weights instead.
        """

    @abstractmethod
    def gather(self, values: Mapping[int, list[float]], patience_s: float = 0.0) -> list[list[float]]:
        """Return a list of numbers from every node, in the order of nodes; a failed node's numbers are NaN.

        Args:
            values: the list of each hosted node. The lists of all nodes have the same length.
            patience_s: how much longer than in a round the other nodes may take, to finish evaluating.
        """

    def broadcast(self, x: Tensor, patience_s: float = 0.0) -> None:  # noqa: B027  a simulator has one copy for all
        """Overwrite `x` with node 0's `x`. All processes call this together at the start of a run."""

    @abstractmethod
    def close(self) -> None:
        """Release links, threads and memory."""


class Simulator(Driver):
    """Driver that hosts all nodes, and advances their steps itself; measurement needs no communication.

    Args:
        gradients: for each node, the function that answers `Gradient`.
    """

    def __init__(self, gradients: Sequence[GradientFunction]) -> None:
        self.hosted_nodes = tuple(range(len(gradients)))
        self._gradients = gradients
        self.bytes_sent = dict.fromkeys(self.hosted_nodes, 0)

    @abstractmethod
    def advance(self, steps: Mapping[int, Step], round: int) -> dict[int, Tensor]:
        """Run one step of each hosted node to its end; return the loss `()` of each."""

    def run_asynchronous(self, run: AsynchronousRun) -> None:  # noqa: ARG002
        """Run the hosted nodes' steps, each at its own pace, until all nodes are done and no message is in flight.

        Messages that are unread by then are dropped; a method that needs them reads them while it serves.

        Raises:
            TypeError: this driver supports only runs in rounds.
        """
        raise TypeError(f"{type(self).__name__} does not support asynchronous runs")

    @property
    def living_nodes(self) -> tuple[int, ...]:
        return tuple(node for node in self.hosted_nodes if node not in self._unmeasured)

    def add_up(self, vectors: Mapping[int, Tensor]) -> Tensor:
        return total_of([vectors[node] for node in self.living_nodes])

    def mean(self, vectors: Mapping[int, Tensor], weights: Mapping[int, float] | None = None) -> Tensor:
        if weights is None:
            return self.add_up(vectors).div_(len(self.living_nodes))
        total_weight = sum(weight for node, weight in weights.items() if node not in self._unmeasured)
        return self.add_up(vectors).div_(total_weight)

    def gather(self, values: Mapping[int, list[float]], patience_s: float = 0.0) -> list[list[float]]:  # noqa: ARG002
        return [values[node] for node in self.hosted_nodes]


def total_of(vectors: list[Tensor]) -> Tensor:
    """Return the sum of vectors as a new tensor. Give them in the order of nodes, so that sums agree to the bit."""
    total = vectors[0].clone()
    for vector in vectors[1:]:
        total.add_(vector)
    return total


def mean_of(vectors: list[Tensor]) -> Tensor:
    """Return the mean of vectors as a new tensor; they are added in the given order, as in `total_of`."""
    return total_of(vectors).div_(len(vectors))


def all_reduce_bytes(x: Tensor, nodes: int) -> int:
    """Return the bytes that each node sends in a ring all-reduce of `x`: 2 (n-1)/n of its size (backends may vary)."""
    return round(2 * (nodes - 1) / nodes * x.nbytes)


def gather_bytes(payload: Payload, nodes: int) -> int:
    """Return the bytes that each node sends in a gather: n-1 frames, its own or those that it forwards."""
    return (nodes - 1) * count_frame_bytes(payload)


def resolve_members(effect: AllReduce, node: int, nodes: int) -> tuple[int, ...]:
    """Return the nodes that take part in an all-reduce.

    Raises:
        ValueError: `node` is not among them, or they are not nodes in ascending order.
    """
    if effect.among is None:
        return tuple(range(nodes))
    valid_members = sorted({*effect.among} & {*range(nodes)})
    if node not in effect.among or [*effect.among] != valid_members:
        raise ValueError(
            f"node {node} requested an all-reduce among {effect.among}; required: node numbers below {nodes} in "
            "ascending order, including its own"
        )
    return effect.among


def mixed_communication_error(node: int, ways: str = "sends messages and exchanges") -> RuntimeError:
    """Return the error for a node that mixes several kinds of communication in one run."""
    return RuntimeError(
        f"node {node} {ways} in one run, but a link cannot tell these apart; use one kind of communication"
    )
