"""The effects: everything that a step may await, each with its answer.

The list is closed, but for kinds of `Computation`. A driver answers these effects and refuses by name those that it
does not support, so that one algorithm runs on every driver that supports its effects. Algorithms create effects
through the methods of `Peer`.
"""

from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass
from math import inf
from typing import Any, Generic, NamedTuple, Protocol, TypeVar

from torch import Tensor

from decentral.interface.local_problem import LocalProblem, differentiate_in_parts
from decentral.interface.local_problem import LossAndGradient as LossAndGradient
from decentral.topology.mixing import Row

T = TypeVar("T")

Payload = tuple[Tensor, ...]
"""The tensors of one message: their shapes and dtypes are known before the run and usually equal in all messages."""


@dataclass(frozen=True, slots=True, eq=False)
class Effect(Generic[T]):
    """A request to the driver; awaiting an effect returns the driver's answer, of type T."""

    def __await__(self) -> "Generator[Effect[Any], T, T]":
        return (yield self)


@dataclass(slots=True, eq=False)
class Ticket:
    """The answer to `Post`: identifies the exchange under way, for one `Collect`, in this round or a later one.

    A State may keep it. Before a checkpoint, the driver waits for the exchange and puts the answer into the ticket.
    """

    received: dict[int, Payload] | None = None


SENDER_DIED = -1
"""The kind of the message, without a payload, that each neighbor receives once after a node failed.

Delivered after the failed node's last message, and not before the receiver reaches that message's round. In a run with
rounds, a node that is left out gets one with itself as the sender, and should end its step.
"""


class Message(NamedTuple):
    sender: int
    kind: int  # index into the receiver's `kinds`; or SENDER_DIED, in runs that survive failures
    payload: Payload  # valid until the node's next Receive


FINAL_PUSH = -1
"""The step number of a sender's final push, after its last step."""


class Arrival(NamedTuple):
    """The payload that a neighbor pushed."""

    payload: Payload  # valid until a Poll returns the next one of the same neighbor
    step: int  # the sender's own step at the newest push that this contains; or FINAL_PUSH
    at_s: float  # time of arrival, by the receiver's clock


@dataclass(frozen=True, slots=True, eq=False)
class Computation(Effect[T]):
    """A computation on the node's model and samples, at the parameters `at`.

    In virtual time it takes as long as a gradient. The runtime treats all subclasses alike, so a method may define its
    own. A wrapped training loop supports only `Gradient`, and `RepeatedGradient` through the optimizer's closure.
    """

    at: Tensor  # (d,)

    def compute(self, problem: LocalProblem) -> T:
        """Run the computation, and return its result."""
        raise NotImplementedError

    def imitate(self, gradient: LossAndGradient) -> T:
        """Return a result of the right shapes for dry runs and trials, which have a gradient but no samples."""
        return gradient  # type: ignore[return-value]  # kinds with other answers override this

    def ask(self, objective: Callable[..., T]) -> T:
        """Return the result that the runtime's gradient function gives for this computation."""
        return objective(self.at, self)


@dataclass(frozen=True, slots=True, eq=False)
class Gradient(Computation[LossAndGradient]):
    """Compute the loss and flat gradient of the node's next minibatch."""

    def ask(self, objective: Callable[..., LossAndGradient]) -> LossAndGradient:
        return objective(self.at)


@dataclass(frozen=True, slots=True, eq=False)
class RepeatedGradient(Computation[LossAndGradient]):
    """Compute the same for the last minibatch of this step again, with the same dropout."""

    def compute(self, problem: LocalProblem) -> LossAndGradient:
        return problem.differentiate(self.at, problem.get_last_batch(), is_extra=True)


@dataclass(frozen=True, slots=True, eq=False)
class FullGradient(Computation[LossAndGradient]):
    """Compute the same for all of the node's samples."""

    def compute(self, problem: LocalProblem) -> LossAndGradient:
        return differentiate_in_parts(problem, self.at, problem.load_samples())


class ExchangeMessages(NamedTuple):
    """The payloads that a node sends in one exchange, and the nodes from which it receives.

    A payload that several nodes receive (the same object) is encoded once. In one exchange, all payloads of all nodes
    have the same shapes and dtypes.
    """

    to: Mapping[int, Payload]
    sources: tuple[int, ...]
    like: Payload  # an example of the received payloads' shapes and dtypes

    @classmethod
    def broadcast(cls, payload: Payload, to: tuple[int, ...], sources: tuple[int, ...]) -> "ExchangeMessages":
        """Create an exchange that sends the same payload to each node in `to`."""
        return cls(dict.fromkeys(to, payload), sources, payload)

    @property
    def distinct_payloads(self) -> list[Payload]:
        """The payloads that are sent, each once."""
        return [*{id(payload): payload for payload in self.to.values()}.values()]

    @property
    def frozen_payloads(self) -> list[Payload]:
        """The payloads that must not change before the exchange is collected; `like` if the node sends none."""
        return self.distinct_payloads or [self.like]


@dataclass(frozen=True, slots=True, eq=False)
class Exchange(Effect[Mapping[int, Payload]]):
    """Send and receive payloads (synchronous gossip); the answer is the received payloads by sender."""

    messages: ExchangeMessages


@dataclass(frozen=True, slots=True, eq=False)
class Post(Effect[Ticket]):
    """Start an exchange without waiting for it, to overlap communication with computation."""

    messages: ExchangeMessages
    # Whether another Post follows at once, with which NCCL then sends this one. All nodes must group their posts alike.
    has_more: bool = False


@dataclass(frozen=True, slots=True, eq=False)
class Collect(Effect[Mapping[int, Payload]]):
    """Finish the exchange that `Post` began."""

    ticket: Ticket


class PieceWork(NamedTuple):
    """What is done to each piece of a vector as it is mixed, while the piece is in the processor's cache.

    Attributes:
        write: changes a piece of the model, just before it is sent. The pieces come in ascending order.
        combine: is called in place of the weighted sum, with the weights and the pieces by node. It must leave that sum
            in the piece.
    """

    write: Callable[[slice], None]
    combine: Callable[[slice, Mapping[int, float], Mapping[int, Tensor]], None]


@dataclass(frozen=True, slots=True, eq=False)
class Mix(Effect[None]):
    """Run one gossip step `x <- sum_j w_ij x_j` in place: x stays the same tensor, but its memory may move.

    If neighbors read x from shared memory, the driver saves a copy: it writes the sum to other memory and gives x that.
    """

    x: Tensor  # (d,)
    row: Row
    work: PieceWork | None = None  # only where `Peer.mixes_in_pieces`, and if x is the model

    @property
    def messages(self) -> ExchangeMessages:
        """The exchange that brings the terms of the sum."""
        return ExchangeMessages.broadcast((self.x,), self.row.to, self.row.sources)


@dataclass(frozen=True, slots=True, eq=False)
class Send(Effect[None]):
    """Send one message to one neighbor without waiting, as for tokens; the payload may be changed afterwards."""

    to: int
    payload: Payload
    kinds: tuple[Payload, ...]  # examples of the shapes and dtypes of all messages of the run, including the payload's


@dataclass(frozen=True, slots=True, eq=False)
class Receive(Effect[Message | None]):
    """Receive one message from any neighbor, sent in this round or an earlier one.

    Messages of one neighbor arrive in the order in which they were sent, those of different neighbors in any order. A
    method that sends messages cannot use exchanges.
    """

    kinds: tuple[Payload, ...]  # as in Send
    wait: bool = True  # for a message; otherwise the answer is None if there is none
    until_s: float = inf  # when to stop waiting and answer None, by the node's clock; asynchronous runs only


Outgoing = list[tuple[int, Payload]]
"""Messages to send, in this order, each with its receiver. Their payloads do not change any more."""


FRAME_ROOM = 128
"""Bytes before a payload's last tensor that hold the frame's header, and the payload's other tensors if they fit."""


def lend_frame(memory: Tensor, nbytes: int) -> Tensor:
    """Return `(nbytes,)` for the end of a responder's payload, which some links then send without a copy.

    Args:
        memory: uint8, with FRAME_ROOM bytes more, and 7 for padding. It must not change once it has been sent.
    """
    tensor = memory[FRAME_ROOM : FRAME_ROOM + nbytes]
    vars(tensor)["frame"] = memory
    return tensor


def claim_frame(tensor: Tensor) -> Tensor | None:
    """Return the memory that `lend_frame` has cut a tensor from, but only once: it has room for one header."""
    memory: Tensor | None = vars(tensor).pop("frame", None)
    return memory


class Responder(Protocol):
    """Answers a node's messages while the node computes. The driver calls one of its functions at a time.

    Attributes:
        kinds: as in `Send`; the same at both ends of each link.
        depth: the most messages that are ever sent over one link and not yet passed to the other end's responder.
        budget: share of the training's time that messages may take from it; real processes answer later to keep it.
        wake_s: when to call `respond` without a message, by the node's clock; it may change in each call.
        is_held_back: whether the processor allows no more messages; the driver sets it before `settle`.
        line_rate: bytes a second that the node can send, or infinity if unknown; a real rank sets it likewise.
    """

    kinds: tuple[Payload, ...]
    depth: int
    budget: float
    wake_s: float
    is_held_back: bool
    line_rate: float

    def respond(self, message: Message | None, now_s: float) -> Outgoing:
        """Handle a message, which is valid until the return, or the time `wake_s`; called by any thread.

        `SENDER_DIED` comes once for each link that the node loses, before any message over a new link to that neighbor.
        """

    def settle(self, now_s: float) -> Outgoing:
        """Do what needs the model at rest; called by the node's own thread, for `Respond`."""


@dataclass(frozen=True, slots=True, eq=False)
class Respond(Effect[None]):
    """Call the responder's `settle`, and pass it all messages from now on, in place of any earlier responder.

    That lasts until the segment of the asynchronous run has ended at all nodes, or the node is left out. A method that
    responds uses no other messages, and no pushes or exchanges.

    Attributes:
        flush: does what needs the model at rest, and sends nothing. It is given after the node's last step of a
            segment. The node's own thread then calls it from time to time, and after the last message.
    """

    responder: Responder
    flush: Callable[[], None] | None = None


@dataclass(frozen=True, slots=True, eq=False)
class Push(Effect[None]):
    """Send payloads to some neighbors without waiting; each neighbor receives its payload at its next poll.

    Each link has one slot, so that a push never waits and no queue grows. If the previous payload is still in the slot,
    unsent or unread, the new one replaces it (for models, of which only the newest matters) or, if `adds`, is added to
    it, tensor by tensor (for push-sum mass, which may be late but must not be lost). Pushes do not overtake each other.
    The payload may be changed afterwards. A method that pushes can use neither exchanges nor messages.
    """

    to: Mapping[int, Payload]  # a payload for several neighbors (the same object) is copied once
    like: Payload  # an example of the received payloads' shapes and dtypes
    step: int  # the node's own step, which the receiver sees in `Arrival`; or FINAL_PUSH
    adds: bool = False  # the same in all pushes of a run


@dataclass(frozen=True, slots=True, eq=False)
class Poll(Effect[Mapping[int, Arrival]]):
    """Receive what neighbors pushed since the last poll, in ascending order of node; for asynchronous methods."""

    like: Payload  # as in Push
    wait: bool = False  # until there is a payload


@dataclass(frozen=True, slots=True, eq=False)
class Now(Effect[float]):
    """Read the seconds since the run began, by the node's clock, virtual or real; 0 in a simulation without a clock."""


@dataclass(frozen=True, slots=True, eq=False)
class AllReduce(Effect[Tensor]):
    """Compute the mean of `x` over all nodes (for centralized baselines only), or over the nodes of a group.

    Every node of the group must request the mean, with the same `among`. In an asynchronous run that survives failures,
    the mean is over those that live and still step.
    """

    x: Tensor  # (d,)
    among: tuple[int, ...] | None = None  # the group, ascending; None for all nodes
    of_gradient: bool = False  # whether virtual time lets x travel during the last backward pass, in rounds


@dataclass(frozen=True, slots=True, eq=False)
class Gather(Effect[Mapping[int, Payload]]):
    """Gather the payloads of all nodes in ascending order, including the node's own; for centralized methods.

    All nodes must take part, with payloads of the same shapes and dtypes.
    """

    payload: Payload
