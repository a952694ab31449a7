"""The interfaces of mixers. A mixer is a frozen dataclass of options; what it keeps between rounds, `init` returns."""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Self

from torch import Tensor

from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Payload, Peer, Ticket
from decentral.interface.processor import PassConditions, PassPrediction
from decentral.topology.stochastic_matrices import MatrixKind
from decentral.topology.topology import Topology

LOCAL_STEP = -1
"""Stands for the turn in a step that does not mix; only asynchronous mixers are called in such steps."""


@dataclass(frozen=True, kw_only=True)
class Mixer(ABC):
    """Changes a model `x: (d,)` in place, by what neighbors send in a turn of the topology's schedule.

    A round either calls `mix_`, or overlaps: `start`, the gradient, `wait`, the local step, `apply_`. Members without a
    docstring are as in `Algorithm`, with the mixer's state.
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
    needs_common_init: ClassVar[bool] = False
    needs_whole_model: ClassVar[bool] = False
    sends_whole_model: ClassVar[bool] = True
    has_memory: ClassVar[bool] = True
    """Whether the state carries something from one round to the next."""

    @property
    def never_waits(self) -> bool:
        return False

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
        """Tell by what `wait` has returned whether it has replaced x, so that a node that was behind catches up."""
        return False

    @abstractmethod
    async def apply_(self, state: Any, x: Tensor, pending: Any, peer: Peer, turn: int) -> None:
        """Add the change by mixing to x; in a run with rounds that may be a vector of zeros, which collects it."""

    async def mix_(self, state: Any, x: Tensor, peer: Peer, turn: int) -> None:
        """Mix at once."""
        pending = await self.start(state, x, peer, turn)
        await self.apply_(state, x, await self.wait(state, x, pending, peer, turn), peer, turn)

    async def serve(self, state: Any, x: Tensor, peer: Peer) -> None:  # noqa: B027
        pass

    def forget(self, state: Any, neighbor: int) -> None:  # noqa: B027
        pass

    def resume(self, state: Any, peer: Peer) -> None:  # noqa: B027
        pass

    def come_back(self, state: Any) -> None:  # noqa: B027
        pass

    def follow_jump(self, state: Any) -> None:  # noqa: B027
        pass

    def weigh_model(self, state: Any) -> float | None:  # noqa: ARG002
        """Return the node's weight in the averaged model; None if all nodes always weigh the same."""
        return None

    def staleness(self, state: Any) -> list[int]:  # noqa: ARG002
        return []

    def count_later_vectors(self, x: Tensor, peer: Peer) -> float:  # noqa: ARG002
        return 0

    def predict_pass(self, node: int, conditions: PassConditions) -> PassPrediction | None:  # noqa: ARG002
        return None

    def read_statistics(self, state: Any, x: Tensor, peer: Peer) -> dict[str, int | float]:  # noqa: ARG002
        return {}

    def decode_payload(self, payload: Payload, x: Tensor, peer: Peer) -> Payload:  # noqa: ARG002
        return payload

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        return graph, ""

    def for_topology(self, graph: Topology) -> Self:  # noqa: ARG002
        return self

    def describe_traffic(self) -> str:
        return ""

    def list_messages(self, x: Tensor, graph: Topology, node: int) -> list[tuple[float, Payload]] | None:  # noqa: ARG002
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
