"""The interfaces of mixers. A mixer is a frozen dataclass of options; what it keeps between rounds, `init` returns."""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Literal, Self

from pydantic import Field
from torch import Tensor

from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Payload, Peer, Ticket
from decentral.interface.processor import PassConditions, PassPrediction
from decentral.topology.stochastic_matrices import MatrixKind
from decentral.topology.topology import Topology

LOCAL_STEP = -1
"""Stands for the turn in a step that does not mix; only asynchronous mixers are called in such steps."""

ConsensusStep = Literal["auto"] | Annotated[float, Field(gt=0, le=1)]
"""gamma; auto is replaced by a number before the first round."""
ASYNCHRONOUS_TRAFFIC = (
    "the bytes are per node and step, if all nodes are equally fast, nothing is lost and links keep up"
)


@dataclass(frozen=True, kw_only=True)
class Mixer(ABC):
    """Changes a model `x: (d,)` in place, by what neighbors send in a turn of the topology's schedule.

    A mixer must have `start` and `apply_`; all else has a default. A round either calls `mix_`, or overlaps the mixing
    with the step: `start`, the gradient, `wait`, the local step, `apply_`. Attributes and functions that `Algorithm`
    has too are described there in full. `Gossip` passes them on to its mixer, with the mixer's own state.
    """

    guarantees: ClassVar[Guarantee] = Guarantee.ROUNDS
    """What other parts may rely on."""
    published: ClassVar[tuple[str, ...]] = ()
    """Which of the options `mixer` and `compression` a paper covers, if `dsgd` has this mixer."""
    limits: ClassVar[Limits] = {}
    mixing: ClassVar[MatrixKind] = "doubly-stochastic"
    is_asynchronous: ClassVar[bool] = False
    staleness_counts: ClassVar[str | None] = None
    uses_weights: ClassVar[bool] = True
    warmup_turns: ClassVar[int] = 0
    needs_common_init: ClassVar[bool] = False
    needs_whole_model: ClassVar[bool] = False
    sends_whole_model: ClassVar[bool] = True
    has_memory: ClassVar[bool] = True
    """Whether the state carries something from one round to the next."""

    @property
    def follows_resets(self) -> bool:
        """Whether the mixer reads `peer.resets` also if it does not overlap with the step."""
        return False

    @property
    def never_waits(self) -> bool:
        """Whether nodes go on stepping while one of them does something else; only for asynchronous mixers."""
        return False

    @property
    def rereads_sent_model(self) -> bool:
        """Whether `wait` needs x as it was at `start`; by default, whether the mixer has a `wait` of its own."""
        return type(self).wait is not Mixer.wait

    def init(self, x: Tensor, peer: Peer) -> Any:  # noqa: ARG002
        """Return the mixer's state: None, or a dataclass of tensors and numbers."""
        return None

    @abstractmethod
    async def start(self, state: Any, x: Tensor, peer: Peer, turn: int) -> Any:
        """Begin to send; return what `wait` gets as `pending`."""

    async def wait(self, state: Any, x: Tensor, pending: Any, peer: Peer, turn: int) -> Any:  # noqa: ARG002
        """Do what needs x as it was at `start`; return what `apply_` gets as `pending`."""
        return pending

    def has_jumped(self, pending: Any) -> bool:  # noqa: ARG002
        """Return whether `wait` has moved x far, as when a node catches up; `pending` is what `wait` returned."""
        return False

    @abstractmethod
    async def apply_(self, state: Any, x: Tensor, pending: Any, peer: Peer, turn: int) -> None:
        """Add the change by mixing to x; in a run with rounds that may be a vector of zeros, which collects it."""

    async def mix_(self, state: Any, x: Tensor, peer: Peer, turn: int) -> None:
        """Mix at once."""
        pending = await self.start(state, x, peer, turn)
        await self.apply_(state, x, await self.wait(state, x, pending, peer, turn), peer, turn)

    async def serve(self, state: Any, x: Tensor, peer: Peer) -> None:  # noqa: B027
        """Answer other nodes after this node's last step, until all are done; only for asynchronous mixers."""

    def forget(self, state: Any, neighbor: int) -> None:  # noqa: B027
        """Drop what the state holds of a neighbor that is lost. It is called between two rounds."""

    def resume(self, state: Any, peer: Peer) -> None:  # noqa: B027
        """Prepare the state, which may come from a checkpoint, for a further segment of an asynchronous run."""

    def come_back(self, state: Any) -> None:  # noqa: B027
        """Drop from the state of a node that rejoins what the others have given up meanwhile."""

    def follow_jump(self, state: Any) -> None:  # noqa: B027
        """Adapt the state of an asynchronous mixer to other weights in x: loaded ones, or a neighbor's."""

    def weigh_model(self, state: Any) -> float | None:  # noqa: ARG002
        """Return the node's weight in the averaged model; None if all nodes always weigh the same."""
        return None

    def staleness(self, state: Any) -> list[int]:  # noqa: ARG002
        """Return a histogram of staleness: how often the node used information that was 0, 1, 2, ... steps old."""
        return []

    def count_later_vectors(self, x: Tensor, peer: Peer) -> float:  # noqa: ARG002
        """Return how many vectors like x the state gets after `init`, for the prediction of memory."""
        return 0

    def predict_pass(self, node: int, conditions: PassConditions) -> PassPrediction | None:  # noqa: ARG002
        """Return what `decentral explain` predicts of a node's asynchronous streams; None for other mixers."""
        return None

    def read_statistics(self, state: Any, x: Tensor, peer: Peer) -> dict[str, int | float]:  # noqa: ARG002
        """Return further keys for `decentral.stats`."""
        return {}

    def decode_payload(self, payload: Payload, x: Tensor, peer: Peer) -> Payload:  # noqa: ARG002
        """Return the numbers that a neighbor's payload encodes, so that they can be checked."""
        return payload

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        """Return the topology as this mixer uses it, and a warning for the user if that is a different one."""
        return graph, ""

    def for_topology(self, graph: Topology) -> Self:  # noqa: ARG002
        """Return this mixer configured for the run's topology."""
        return self

    def describe_traffic(self) -> str:
        """Return the end of the note on an asynchronous mixer's predicted bytes."""
        return ""

    def list_messages(self, x: Tensor, graph: Topology, node: int) -> list[tuple[float, Payload]] | None:  # noqa: ARG002
        """Return how many of which payloads a node sends in a mean step; None if a dry run shows that."""
        return None


@dataclass(frozen=True, kw_only=True)
class MessageMixer(Mixer):
    """A mixer that sends one message to all neighbors, and needs only two functions."""

    @abstractmethod
    def encode(self, state: Any, x: Tensor, peer: Peer) -> Payload:
        """Return the message, which must not share memory with x."""

    @abstractmethod
    def add_(self, state: Any, x: Tensor, received: Mapping[int, Payload], peer: Peer, turn: int) -> None:
        """Add the change that follows from the messages to x, which is as in `apply_`."""

    async def start(self, state: Any, x: Tensor, peer: Peer, turn: int) -> Ticket:
        return await peer.post(self.encode(state, x, peer), turn)

    async def apply_(self, state: Any, x: Tensor, pending: Ticket, peer: Peer, turn: int) -> None:
        self.add_(state, x, await peer.collect(pending), peer, turn)

    async def mix_(self, state: Any, x: Tensor, peer: Peer, turn: int) -> None:
        self.add_(state, x, await peer.exchange(self.encode(state, x, peer), turn), peer, turn)
