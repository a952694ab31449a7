"""The node of `tree-allreduce` under `survive`, and what averages its gradients."""

import logging
from collections.abc import Callable, Sequence
from typing import Any, cast
from weakref import finalize, proxy

from torch import nn

from decentral.interface.peer import Computation
from decentral.runtime.ddp.ddp_node import DDPNode
from decentral.runtime.ddp.tree_communication import TreeCommunication
from decentral.runtime.events import log_event
from decentral.runtime.handover import Handover
from decentral.runtime.node import Node
from decentral.runtime.survival.node import SurvivingNode
from decentral.runtime.survival.trees.average import SurvivingAverage
from decentral.runtime.survival.trees.exact_return import ExactReadmission
from decentral.runtime.survival.trees.views import View
from decentral.runtime.trees.connect import fit_routes


class SurvivingDDPNode(DDPNode, SurvivingNode):
    """A `DDPNode` without torch's DDP, whose group a new process could not join. Its bases document the methods.

    Attributes:
        has_lost_gradient: whether the node was evicted within this step, which it therefore does not take.
    """

    has_lost_gradient = False

    @property
    def readmission(self) -> ExactReadmission:
        """What lets this node and its neighbors rejoin."""
        return cast(ExactReadmission, self._rank.membership.readmission)

    def prepare(self) -> bool:
        self.readmission.keeper.check()
        self._rank.membership.review_links()
        self.readmission.serve_guests(self.round if self.round < self.last_round else None)
        return super().prepare()

    def begin(self) -> Computation[Any] | None:
        self.has_lost_gradient = False
        return Node.begin(self)

    def leave_step(self, reason: str) -> None:
        """Leave the job without taking the step under way, to rejoin with the others' state."""
        self.has_lost_gradient = True
        self._rank.membership.leave(reason, needs_state=True)

    def update(self, step_optimizer: Callable[[], None]) -> None:
        if not self.has_lost_gradient:
            self.readmission.journal.see_step()
            step_optimizer()

    def take_over(self, handover: Handover, x: object = None) -> None:  # noqa: ARG002  no model but the job's is of use
        if self.ranks.size > 1:
            handover = handover.with_first_ranks_state(self.ranks, self.shared.keys())
        self.restart()
        self.round, self.origin, self.elapsed_s = handover.restore(self.state, self.shared)

    def take_lead(self, resumed_step: int) -> None:
        super().take_lead(resumed_step)
        self.readmission.keeper.change(lambda views: views.start({self.peer.node: ()}))


class SurvivingCommunication(TreeCommunication):
    """Connects a `SurvivingDDPNode`. Its `trees` are those of the present view.

    Attributes:
        average: runs the passes, once the node is connected.
    """

    def connect(self, node: Node, parameters: Sequence[nn.Parameter]) -> None:
        assert isinstance(node, SurvivingDDPNode)
        world = self._world
        self._node = proxy(node)
        self._members: set[int] = set()
        may_probe = not (world.returns or world.transport.vacant)
        routes = fit_routes(world, f"trees/{self._epoch}", self._routes, self._bits, parameters, may_probe=may_probe)
        run = node.readmission.run
        keeper = node.readmission.keeper
        self.average = SurvivingAverage(run, keeper, routes, self._bits, parameters, lambda: self.memory, self._follow)
        self.average.is_timed = self.is_timed
        self.trees = self.average.trees
        self.transport = ", ".join(sorted(node.driver.transports))
        finalize(node, self.average.close).atexit = False

    def _follow(self, view: View) -> None:
        self.trees = self.average.trees
        self.trees.meter.is_silent |= not self._world.ranks.is_first
        self._average_bytes.clear()
        is_new = view.epoch and view.neighbors.keys() != self._members
        self._members = {*view.neighbors}
        if is_new and self._world.rank == min(view.neighbors) and self._world.ranks.is_first:
            step = self._node.round
            line = f"{len(view.neighbors)} of {self._world.size} nodes average their gradients from step {step} on"
            log_event(logging.INFO, "view", line, members=len(view.neighbors), step=step)

    def close(self) -> None:
        if hasattr(self, "average"):  # `connect` may have failed
            self.average.close()
