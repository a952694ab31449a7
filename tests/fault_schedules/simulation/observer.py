"""What a schedule may watch of the simulation, and how it reports a violation."""

from typing import TYPE_CHECKING, Any

from torch import Tensor

if TYPE_CHECKING:
    from tests.fault_schedules.simulation.core_rank import CoreRank
    from tests.fault_schedules.simulation.links import Packet
    from tests.fault_schedules.simulation.process import Process


class InvariantError(AssertionError):
    """An invariant does not hold."""


def require(holds: Any, violation: str) -> None:
    if not holds:
        raise InvariantError(violation)


class Observer:
    """Is told what happens. This base class ignores all of it."""

    def on_send(self, packet: "Packet") -> None:
        """A method has sent a message, which no fault has changed yet."""

    def on_take(self, packet: "Packet") -> None:
        """A method is about to get a message."""

    def on_refusal(self, process: "Process", packet: "Packet") -> None:
        """A process refuses a message for its numbers."""

    def on_loss(self, process: "Process", neighbor: int) -> None:
        """A responder is about to be told that a link has ended."""

    def on_connect(self, process: "Process", other: "Process") -> None:
        """Two processes have agreed on a new link."""

    def on_link_change(self, process: "Process") -> None:
        """A process has begun to use a link, or one of its links has broken."""

    def on_yield(self, follower: "Process", guide: "Process") -> None:
        """A process has left its part of the job, to come back at the step of another part."""

    def on_up(self, rank: "CoreRank") -> None:
        """A node has its first model, or has come back."""

    def on_down(self, rank: "CoreRank") -> None:
        """A node's process has ended, or begins to come back."""

    def on_begin(self, rank: "CoreRank") -> None:
        """A node is about to step, and has forgotten the neighbors that it has lost."""

    def on_gradient(self, rank: "CoreRank", gradient: Tensor) -> None:
        """A node gets a gradient `(d,)`."""

    def on_step(self, rank: "CoreRank") -> None:
        """A node has finished a step."""

    def on_turn(self) -> None:
        """A training thread has run until it has to wait."""
