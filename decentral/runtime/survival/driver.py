"""The driver of a real rank under `survive`: it goes on without lost neighbors, leaves the run, and rejoins."""

from collections.abc import Callable
from math import isfinite
from typing import Any

from torch import Tensor

from decentral.errors import DivergedError, ExcludedNodeError, LostBarrierError
from decentral.interface.peer import SENDER_DIED, Effect, Message, Receive, Send
from decentral.runtime.coordination.reports import Activity
from decentral.runtime.drivers.driver import Step
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.drivers.rank_collectives import BuildGroup
from decentral.runtime.handover import Handover, Return
from decentral.runtime.survival.health import SurvivingHealth
from decentral.runtime.survival.protocol.surviving_neighbors import SurvivingNeighbors
from decentral.runtime.transport.gpu.transfer_watch import TransferWatch
from decentral.runtime.transport.groups.collectives import WorldGroup
from decentral.runtime.transport.groups.node_ranks import NodeRanks


class SurvivingDriver(RankDriver):
    """A `RankDriver` whose node may lose neighbors, be evicted, and rejoin. `building.py` builds it.

    Methods without a docstring have one in `RankDriver` or `Driver`. Those that wait for all nodes also raise
    ExcludedNodeError if the others go on without this node, which may then `rejoin`.

    Args:
        membership: tracks which neighbors take part, and holds the links to them.

    Attributes:
        is_stop_requested: whether `follow_stop` has seen a request of `decentral stop`.
    """

    health: SurvivingHealth

    def __init__(
        self,
        membership: SurvivingNeighbors,
        world_group: WorldGroup,
        build_group: BuildGroup,
        watch: TransferWatch,
        ranks: NodeRanks,
    ) -> None:
        self.membership = membership
        super().__init__(membership, world_group, build_group, watch, ranks)
        self.lost_neighbors = {self._node: membership.lost}
        self.bridges = {self._node: membership.bridges}
        self.is_stop_requested = False
        self._has_withdrawn = False
        self._links_at_start = 0  # live links when the current round began

    def follow_stop(self) -> None:
        """Look for a request of `decentral stop`; a periodic task of the reporter's thread."""
        self.is_stop_requested = self.is_stop_requested or self.coordination.ending.is_stop_requested()

    def pop_lost_neighbors(self, node: int) -> list[int]:  # noqa: ARG002
        return self.membership.pop_lost_neighbors()

    def find_component(self, node: int) -> tuple[int, ...]:  # noqa: ARG002
        return self.membership.find_component()

    @property
    def is_evicted(self) -> bool:
        return self.membership.is_evicted

    def leave(self, reason: str) -> None:
        """Let the others go on without this node, which can later `rejoin` with a neighbor's model."""
        self.membership.leave(reason)

    def leave_together(self) -> bool:
        """Leave the run if any rank of this node is evicted, and return whether one is.

        All ranks of the node call this together, and get the same answer.
        """
        return self.membership.leave_together()

    def withdraw(self, reason: str) -> None:
        """Leave the run in the middle of a step, so that nothing more of this step reaches a neighbor.

        The node's `SpikeGuard` calls this. Unlike `leave`, it also stops `Send`, and makes sure that the node comes
        back with a neighbor's state. It has nothing to do with `Node.withdraw`, which only gives up a step.
        """
        self._has_withdrawn = True
        self.membership.leave(reason, needs_state=True)
        if not self._passes_tokens:  # a node without links would take the others' tokens for lost
            self.membership.drop_all()

    def check_loss(self, loss: float) -> None:
        """Leave the run and raise DivergedError if a minibatch's loss is not finite."""
        if isfinite(loss):
            return
        # Leave at once, before a neighbor receives the result. But a token that has diverged would do so at any node.
        if not self._passes_tokens:
            self.leave(f"its loss is {loss}")
        raise DivergedError.at(self._node, self.neighbors.round, loss)

    def note_error(self, error: BaseException) -> None:
        if isinstance(error, ExcludedNodeError):
            self.leave(str(error))
        elif not isinstance(error, LostBarrierError):
            super().note_error(error)

    def rejoin(self, round: int, rounds: int | None, hand_over: Callable[[], Handover]) -> Return | None:
        if self.leave_together():
            self._responses.stop()
            with self.report_activity(Activity.COMING_BACK):
                comeback = self.membership.rejoin(hand_over())
            self._has_withdrawn = False
            self._world_group.skip_round(comeback.round - 1)
            return comeback
        self.membership.admit(round, rounds, hand_over)
        if not self._exchanges.is_used:
            self._channel.update()
        return None

    def begin_round(self, round: int) -> None:
        super().begin_round(round)
        self.membership.set_stepping(True)
        self._links_at_start = self._count_links()

    def end_round(self) -> None:
        self.membership.set_stepping(False)
        super().end_round()

    def drain(self, serve: Callable[[], Step]) -> None:
        self.membership.stop_admitting()
        self._channel.update()
        super().drain(serve)

    def answer(self, effect: Effect[Any]) -> object:
        if self._has_withdrawn and isinstance(effect, Send):
            return None
        if isinstance(effect, Receive):
            return self._receive(effect)
        return super().answer(effect)

    def _receive(self, effect: Receive) -> object:
        """Answer `Receive`. A node of a token method that is evicted gets a message about its own death."""
        if self._has_withdrawn and self._passes_tokens:
            return Message(self._node, SENDER_DIED, ())
        message = super().answer(effect)
        if not self._passes_tokens:
            return message
        # Losing all links in one round far more likely means that the node's own network failed than that all died.
        if self._links_at_start > 1 and not self._count_links():
            self.leave("it has lost all its neighbors at once")
        return Message(self._node, SENDER_DIED, ()) if self.is_evicted else message

    @property
    def _passes_tokens(self) -> bool:
        """Whether the node sends single messages in rounds, as token methods do; others hold its tokens' backups."""
        return self._messages.is_used and not self._channel.is_asynchronous

    def _count_links(self) -> int:
        return len(self.neighbors.links.keys() - self.neighbors.lost)

    def broadcast(self, x: Tensor, patience_s: float = 0.0) -> None:
        # A node that is evicted has missed the others' broadcast, and will get a neighbor's model instead.
        if not self.is_evicted:
            super().broadcast(x, patience_s)

    def _end_transfers(self) -> None:
        if self.is_evicted:
            self.watch.close()
        else:
            super()._end_transfers()

    def _say_goodbye(self) -> None:
        if self.is_evicted:
            self.membership.drop_all()  # without close frames: to its neighbors it has failed
        if self._responses.is_used or self._pushes.is_used or self._exchanges.is_used:
            super()._say_goodbye()
        else:  # a node that has sent no message sends close frames too, or its neighbors would count it as failed
            self._messages.close(graceful=not self._failed)
