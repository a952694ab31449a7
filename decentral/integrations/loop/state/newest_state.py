"""Brings all nodes to the newest checkpoint that any node has loaded, whenever that node arrives.

The nodes that start a job meet before their first loop of `optimizer.steps`, each with the step of its checkpoint. A
node whose checkpoint is lost or older then takes the model, the optimizer and the schedulers from a neighbor, which may
first have had to take them from its own neighbor. In that case the algorithm's state starts anew at all nodes, since it
must agree between the two ends of each edge.
"""

import json
from collections.abc import Collection, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

import networkx as nx
import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from decentral.errors import ConfigError, LostNeighborError
from decentral.integrations.loop.state.shared_state import SharedOptimizer, UntrainedTensors
from decentral.integrations.loop.watch.watcher import Watcher
from decentral.patches.schedulers import find_schedulers
from decentral.runtime.coordination.barrier import Absence, Outcome, Place
from decentral.runtime.events import NodeEvent
from decentral.runtime.handover import OPTIMIZER, UNTRAINED, Handover, Stateful
from decentral.runtime.launch.world import World
from decentral.runtime.transport.links import BrokenLinkError
from decentral.runtime.transport.state_offer import fetch_state, offer_state

FIRST_LOOP = "its first loop of optimizer.steps"
"""Tells the user where a rank waits."""


@dataclass(eq=False)
class NewestState:
    """This rank's part in the nodes' agreement on the newest checkpoint of one wrapped model.

    Args:
        graph: the links between the nodes; None if any two nodes may communicate.
    """

    world: World
    watcher: Watcher
    graph: nx.Graph | None

    def __post_init__(self) -> None:
        self.replica = self.watcher.replica
        self.driver = self.replica.driver
        self.model = self.replica.model
        self._coordination = self.driver.coordination
        trains_alone = self.world.size == 1 or (self.replica.is_plain and not self.replica.has_one_model)
        self._is_due = not (trains_alone or self.world.returns)  # whether `agree` still has work to do

    def name_job(self) -> dict[str, str]:
        """Return what a saved state needs to have, for `see_load` to know whether it is of the running job."""
        return {}

    def see_load(self, step: int, saved: Mapping[str, Any]) -> None:
        """Note that the script has loaded a state of `decentral.state_dict`, which is at the job's step `step`."""

    def agree(self, step: int, scheduler: LRScheduler | None, optimizers: Sequence[Optimizer]) -> int:
        """Bring this node to the newest checkpoint, and return its step. Only the first call has an effect.

        Args:
            step: the step of the state that this node has now.
            scheduler: the scheduler given to `optimizer.steps`; None to look for the schedulers of `optimizers`.

        Raises:
            ConfigError: the ranks of this node have loaded different steps, and no other node supplies a checkpoint.
            LostNeighborError: another node has failed, and the job does not survive that.
        """
        if not self._is_due:
            return step
        self._is_due = False
        ranks = self.world.ranks
        has_whole_checkpoint = len(set(ranks.agree(FIRST_LOOP, step)[0])) == 1
        takes_part = ranks.is_first and not self.replica.step_count
        own_steps = self._gather_steps(step if has_whole_checkpoint else 0) if takes_part else {}
        steps: dict[int, int] = dict(
            json.loads(ranks.broadcast_bytes(FIRST_LOOP, json.dumps([*own_steps.items()]).encode()))
        )
        if not self._start_with(steps):
            return step
        newest = max(steps.values(), default=0)
        if min(steps.values(), default=0) == newest:
            if not has_whole_checkpoint:
                raise ConfigError(
                    f"the ranks of node {self.world.rank} have loaded different steps; load the same checkpoint on all "
                    "of them"
                )
            return step
        self._spread(steps, find_schedulers(optimizers) if scheduler is None else [scheduler])
        return newest

    def _start_with(self, steps: Mapping[int, int]) -> bool:  # noqa: ARG002
        """Return whether this node starts the job with the nodes that have met, whose steps are given."""
        return True

    def _check_barrier(self, place: Place, outcome: Outcome) -> None:
        self._coordination.require_all(place, outcome)

    def _give_up(self, failure: str) -> None:
        """Act on a failure to get the newest state, which `failure` describes."""
        raise LostNeighborError(f"node {self.world.rank} {failure}; copy that node's checkpoint to it")

    def _gather_steps(self, step: int) -> dict[int, int]:
        """Return the step of each node that has come in time; nothing if some node has trained before its loop."""
        place = Place("start", FIRST_LOOP, self.world.transport.timeout_s, steps=0)
        outcome = self._coordination.meet(place, step)
        if outcome.absence is Absence.PAST:
            return {}
        self._check_barrier(place, outcome)
        return outcome.values

    def _meet(self, name: str, value: str, nodes: Collection[int]) -> dict[int, str]:
        """Meet some nodes while the newest state is passed on, and return the values of those that have come."""
        place = Place(name, FIRST_LOOP, self.world.transport.timeout_s)
        outcome = self._coordination.meet(place, value, nodes)
        self._check_barrier(place, outcome)
        return outcome.values

    def _spread(self, steps: Mapping[int, int], schedulers: Sequence[LRScheduler]) -> None:
        """Take the newest state if this node lacks it, pass the state on, and wait until all nodes have it."""
        node = self.world.rank
        replica = self.replica
        sources = self._choose_sources(steps)
        holders: dict[str, Stateful] = {name: holder for name, holder in replica.shared.items() if name != "steps"}
        holders[UNTRAINED] = UntrainedTensors(self.model)
        holders[OPTIMIZER] = SharedOptimizer(replica.local.example, self.model)
        holders |= {f"scheduler.{index}": scheduler for index, scheduler in enumerate(schedulers)}
        self.model.check_unchanged()
        self.model.read_parameters()
        has_state = node not in sources or self._take(sources[node], holders)
        newest = max(steps.values())
        if has_state and steps[node] < newest and self.world.ranks.is_first:
            checkpoint = f"a checkpoint of step {steps[node]}" if steps[node] else "no checkpoint"
            line = f"node {node} has {checkpoint}, and starts at step {newest} with the model of node {sources[node]}"
            self.world.open_announcements().post(line, NodeEvent(line, "older_checkpoint", {"node": node}))
        receivers = [other for other, source in sources.items() if source == node]
        with (
            offer_state(self.world.port, self._hand_over(holders))
            if has_state and receivers
            else nullcontext("") as offer
        ):
            for receiver in receivers:
                self._meet(f"offer/{receiver}", offer, (node, receiver))
            self._meet("has state", "", steps)
        self.model.point_together_at(self.model.x)
        replica.restart()
        self.watcher.loads.forget()

    def _choose_sources(self, steps: Mapping[int, int]) -> dict[int, int]:
        """Return the source of each node that has to take a state: the node before it on a shortest path.

        Paths start at the nodes with the newest step, or only at the first of them if all nodes need the same model. A
        node that no path reaches takes the state directly from that first node.
        """
        newest_nodes = sorted(node for node, step in steps.items() if step == max(steps.values()))
        replica = self.replica
        if replica.needs_one_start or replica.has_one_model or replica.works_on_request:
            newest_nodes = newest_nodes[:1]
        graph = nx.complete_graph(steps) if self.graph is None else self.graph.subgraph(steps)
        paths = nx.multi_source_dijkstra_path(graph, newest_nodes, weight=lambda *_: 1)
        receivers = [node for node in steps if node not in newest_nodes]
        return {node: paths[node][-2] if node in paths else newest_nodes[0] for node in receivers}

    def _hand_over(self, holders: Mapping[str, Stateful]) -> Handover:
        return Handover.build(self.replica.state, None, self.replica.round, self.replica.origin, 0.0, holders)

    def _take(self, source: int, holders: Mapping[str, Stateful]) -> bool:
        """Fetch and load the state of node `source`; return False if that fails and this node will rejoin later."""
        world = self.world
        offer = self._meet(f"offer/{world.rank}", "", (source, world.rank)).get(source)
        try:
            if not offer:
                raise BrokenLinkError("it has failed")
            state = fetch_state(world.port, offer.encode(), world.rank, self._hand_over(holders), world.notify)
        except (BrokenLinkError, OSError) as error:
            self._give_up(f"got no state from node {source}: {error}")
            return False
        with torch.no_grad():
            self.replica.round = state.restore(self.replica.state, holders)[0]
        return True
