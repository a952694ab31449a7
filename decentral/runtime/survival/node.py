"""A node under `survive`, on a real rank or in a simulation: it forgets lost neighbors, and rejoins itself."""

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from decentral.errors import ExcludedNodeError, LostBarrierError
from decentral.interface.algorithm import Algorithm
from decentral.interface.peer import Computation, LossAndGradient, Peer
from decentral.runtime.drivers.driver import Driver, Step
from decentral.runtime.handover import OF_EACH_RANK, Handover, Return
from decentral.runtime.health.node_health import NodeHealth
from decentral.runtime.health.spike_guard import SpikeGuard
from decentral.runtime.node import NO_END, Node
from decentral.runtime.stored_vectors import page_out, store_copy
from decentral.runtime.survival.driver import SurvivingDriver
from decentral.runtime.survival.health import SurvivingHealth


class SurvivingNode(Node):
    """A `Node` whose driver goes on without failed nodes. Methods without a docstring have one in `Node`.

    A node that rejoins takes the model, the local optimizer and `shared` from a neighbor, with that neighbor's
    `round` and `elapsed_s`. No node is taken back for `last_round` or a later round.
    """

    survives = True
    _rank: SurvivingDriver

    def __init__(self, algorithm: Algorithm, x: Tensor, peer: Peer, driver: Driver) -> None:
        peer.lost = driver.lost_neighbors[peer.node]
        peer.bridges = driver.bridges.get(peer.node, {})
        self._initial_x = store_copy(x.cpu())  # a node that rejoins starts from it
        self._is_end_open = False  # whether `last_round` may still rise
        super().__init__(algorithm, x, peer, driver)
        peer.mixes_in_pieces = False  # the guard must see the whole step before any piece of it is sent
        self._health: SurvivingHealth | None = driver.health if isinstance(driver, SurvivingDriver) else None

    def _build_guard(self, health: NodeHealth) -> SpikeGuard:
        return SpikeGuard(self.x, self.peer.layout, self.algorithm, health, self._rank.withdraw)

    def admit_until(self, round: int) -> None:
        """Take nodes back, this one too, only for rounds before one that may still rise; `NO_END` removes the limit."""
        self.last_round = round
        self._is_end_open = round != NO_END

    def prepare(self) -> bool:
        """Before a step: rejoin if the others went on without this node, readmit neighbors, and forget lost ones.

        Returns:
            Whether this node has rejoined; its round and its state may then have changed.

        Raises:
            LostNeighborError: this node cannot rejoin.
        """
        super().prepare()
        has_returned = False
        while (back := self._rejoin()) is not None:
            if back.snapshot is None and self._is_end_open:  # only a neighbor's state tells the present `last_round`
                self._rank.leave("it has skipped rounds, and needs a neighbor's state")
            else:
                self._restore(back)
                has_returned = True
        self._forget_lost_neighbors()
        component = self.driver.find_component(self.peer.node)
        assert component is not None
        self.peer.absent = int(self.ranks.max("a step", self.peer.nodes - len(component)))
        if self._health is not None:
            self._health.companions = component
        return has_returned

    def _rejoin(self) -> Return | None:
        if self.algorithm.is_asynchronous:
            return self.driver.rejoin(self.segment, None, self.hand_over)
        if self.round < self.last_round:
            return self.driver.rejoin(self.round, self.last_round, self.hand_over)
        return None

    def _restore(self, back: Return) -> None:
        if back.snapshot is None:
            self.algorithm.come_back(self.state, self.peer)
        else:
            self.take_over(back.snapshot, self.x.clone() if back.keeps_model else None)
        if self.algorithm.is_asynchronous:
            self.segment = back.round
            self.is_in_segment = False
            self._must_resume = False
        else:
            self.round = min(back.round, self.last_round)
        self.guard.follow_return()

    def _forget_lost_neighbors(self) -> None:
        for neighbor in self.driver.pop_lost_neighbors(self.peer.node):
            self.algorithm.forget(self.state, neighbor)

    def next_step(self) -> Step:
        if self._health is not None:
            self._health.see_step()
        return super().next_step()

    def answer(self, result: object) -> Computation[Any] | None:
        if isinstance(result, LossAndGradient):
            self._rank.check_loss(result.loss.item())
        return super().answer(result)

    def serve(self) -> Step:
        self._forget_lost_neighbors()
        return super().serve()

    def drain(self) -> None:
        """End the present segment, if any, with the living nodes.

        Raises:
            ExcludedNodeError: the others go on without this node, which rejoins in `prepare`.
            LostBarrierError: the nodes have failed to meet. All go on, and may meet at the end of the next segment.
        """
        try:
            super().drain()
        except LostBarrierError:
            self._count_segment()
            raise

    def _serve_until_quiet(self) -> None:
        with self.ranks.fail_together("the end of a segment", ExcludedNodeError, LostBarrierError):
            super()._serve_until_quiet()

    def restart(self, keep: Mapping[str, Any] | None = None) -> None:
        super().restart(keep)
        if keep is None:
            self._initial_x = store_copy(self.x.cpu())

    def take_lead(self, resumed_step: int) -> None:
        """Go on from a loaded state that is newer than the running job's. The other nodes rejoin with that state."""
        self._rank.membership.take_lead(resumed_step)
        self.restart()
        self._must_resume = False

    def hand_over(self) -> Handover:
        """Return the model and shared state for a neighbor that rejoins; they are valid until the next step."""
        # Public copies start from the initial model. A new process draws another one if the user has set no seed.
        initial_x = self._initial_x if self.algorithm.needs_common_init else None
        elapsed_s = self._rank.now_s() if self.is_in_segment else self.elapsed_s
        shared = {name: holder for name, holder in self.shared.items() if self.ranks.is_first or name in OF_EACH_RANK}
        return Handover.build(self.state, initial_x, self.round, self.origin, elapsed_s, shared)

    def take_over(self, handover: Handover, x: Tensor | None = None) -> None:
        """Start anew from the result of a neighbor's `hand_over`; `x: (d,)`, if given, replaces its model."""
        if self.ranks.size > 1:
            handover = handover.with_first_ranks_state(self.ranks, self.shared.keys())
        self._initial_x = handover.read_initial_x(self._initial_x)
        self._reset()
        self.round, self.origin, self.elapsed_s = handover.restore(self.state, self.shared)
        if x is not None:
            self.x.copy_(x)
        self.algorithm.come_back(self.state, self.peer)

    def _reset(self) -> None:
        """Go back to the initial model and state, as a new process would, once neighbors have forgotten this node."""
        self.driver.pop_lost_neighbors(self.peer.node)  # discarded: a new state has nothing to forget
        self.state = self.algorithm.init(self.x.copy_(self._initial_x), self.peer)
        page_out(self._initial_x)
        self._replace_resets(None)
