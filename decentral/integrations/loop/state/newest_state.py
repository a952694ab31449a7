"""Brings all nodes to the newest checkpoint that any node has loaded, before their first loop of `optimizer.steps`.

Each node publishes the step of its checkpoint. A node whose checkpoint is lost or older then takes the model, the
optimizer and the schedulers from a neighbor, which may first have had to take them from its own neighbor. In that case
the algorithm's state starts anew at all nodes, since it must agree between the two ends of each edge.
"""

import json
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from time import monotonic

import networkx as nx
import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from decentral.errors import ConfigError, LostNeighborError
from decentral.integrations.loop.model.flat_model import FlatModel
from decentral.integrations.loop.state.shared_state import UntrainedTensors, divide_optimizer
from decentral.integrations.loop.steps.round_progress import RoundProgress
from decentral.patches.schedulers import find_schedulers
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.events import log_event
from decentral.runtime.handover import OPTIMIZER, UNTRAINED, Handover, Stateful
from decentral.runtime.launch.step_counts import LOOK_S, StepCounts, poll
from decentral.runtime.launch.world import World
from decentral.runtime.transport.links import BrokenLinkError
from decentral.runtime.transport.survival.liveness import Liveness
from decentral.runtime.transport.survival.state_offer import fetch_state, offer_state

GRACE_S = 5.0
"""Seconds that nodes wait for each other while no node is known to have a checkpoint, plus the time to read one."""
LOADED_BYTES_S = 5e6
"""Bytes per second at which a node is assumed to read its checkpoint, for the time that is added to `GRACE_S`."""
_PLACE = "its first loop of optimizer.steps"
_HAS_LOADS = "has loads"
_VOTES = "votes"
_RESULT = "result"
_HAS_TRAINED = -1  # what a node votes in place of a step if it has trained before its first loop


@dataclass(eq=False)
class NewestState:
    """This rank's part in the nodes' agreement on the newest checkpoint of one wrapped model.

    Args:
        optimizer: the optimizer that the user gave to `wrap`.
        graph: the links between the nodes; None if any two nodes may communicate.
        number: number of the model among those that the job has wrapped.
    """

    world: World
    driver: RankDriver
    model: FlatModel
    optimizer: Optimizer
    rounds: RoundProgress
    graph: nx.Graph | None
    counts: StepCounts
    number: int

    def __post_init__(self) -> None:
        self._store = self.world.run_store(self.number, "newest state")
        trains_alone = self.world.size == 1 or (self.rounds.is_plain and not self.rounds.has_one_model)
        self._is_due = not (trains_alone or self.world.returns)  # whether `agree` still has work to do

    def announce_load(self) -> None:
        """Tell the other nodes that this node loads a checkpoint, so that they wait for it beyond `GRACE_S`."""
        if self._is_due and not self.rounds.step_count:
            self._store.set(_HAS_LOADS, "1")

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
        steps_by_rank = ranks.agree(_PLACE, step)[0]
        has_whole_checkpoint = len(set(steps_by_rank)) == 1
        if self.rounds.step_count:
            voted_step = _HAS_TRAINED
        elif has_whole_checkpoint:
            voted_step = step
        else:
            voted_step = 0
        text = self._vote(voted_step) if ranks.is_first else b"{}"
        votes = json.loads(ranks.broadcast_bytes(_PLACE, text))
        steps = {int(node): int(node_step) for node, node_step in votes.items()}
        if voted_step > 0 and self.world.rank not in steps and not self.driver.is_left_out:
            line = (
                f"node {self.world.rank} has loaded step {voted_step} after the others had begun without a checkpoint"
            )
            log_event(logging.WARNING, "late_load", f"{line}; add a barrier after the load", node=self.world.rank)
        # Nothing is passed on if this node's vote is missing, a node has trained already, or all have the same step.
        if self.world.rank not in steps or min(steps.values()) in (_HAS_TRAINED, max(steps.values())):
            if not has_whole_checkpoint:
                raise ConfigError(f"the ranks of node {self.world.rank} have loaded different steps; load one on all")
            return step
        with self.rounds.wait_since(monotonic()):
            self._spread(steps, find_schedulers(optimizers) if scheduler is None else [scheduler])
        return max(steps.values())

    def _vote(self, step: int) -> bytes:
        """Publish this node's step, and return the steps of all nodes that have voted in time, by node, as JSON.

        A node that votes `_HAS_TRAINED` does not wait, and gets no steps.
        """
        store = self._store
        store.append(_VOTES, json.dumps([self.world.rank, step]) + "\n")  # type: ignore[attr-defined]
        if step < 0:
            return b"{}"
        starting = self.world.transport.list_starting_nodes(self.world.size)
        grace_ends_s = monotonic() + GRACE_S + self.model.x.nbytes / LOADED_BYTES_S

        def is_decided() -> bool:
            votes = dict(map(json.loads, store.get(_VOTES).splitlines()))
            is_fresh_start = monotonic() > grace_ends_s and not store.check([_HAS_LOADS])
            if is_fresh_start or all(node in votes or self._is_dead(node) for node in starting):
                store.compare_set(_RESULT, "", json.dumps(votes))
            return bool(store.check([_RESULT]))

        self._wait_until(is_decided)
        return bytes(store.get(_RESULT))

    def _spread(self, steps: Mapping[int, int], schedulers: Sequence[LRScheduler]) -> None:
        """Take the newest state if this node lacks it, pass the state on, and wait until all nodes have it."""
        node = self.world.rank
        rounds = self.rounds
        sources = self._choose_sources(steps)
        holders: dict[str, Stateful] = {name: holder for name, holder in rounds.shared.items() if name != "steps"}
        holders |= {UNTRAINED: UntrainedTensors(self.model), OPTIMIZER: divide_optimizer(self.optimizer, self.model)}
        holders |= {f"scheduler.{index}": scheduler for index, scheduler in enumerate(schedulers)}
        self.model.check_unchanged()
        self.model.read_parameters()
        has_state = node not in sources or self._take(sources[node], holders)
        newest = max(steps.values())
        if has_state and steps[node] < newest and self.world.ranks.is_first:
            checkpoint = f"a checkpoint of step {steps[node]}" if steps[node] else "no checkpoint"
            line = f"node {node} has {checkpoint}, and starts at step {newest} with the model of node {sources[node]}"
            self.world.open_announcements().post(line, line)
        is_source = has_state and node in sources.values()
        # Every node publishes an offer once it is done; the offer is empty if the node has nothing to pass on.
        with offer_state(self.world.port, self._hand_over(holders)) if is_source else nullcontext("") as offer:
            self._store.set(f"offer/{node}", offer)
            self._wait_until(lambda: all(self._has_offered(other) for other in sources))
        self.model.point_together_at(self.model.x)
        rounds.restart()
        rounds.observer.after_return()

    def _choose_sources(self, steps: Mapping[int, int]) -> dict[int, int]:
        """Return the source of each node that has to take a state: the node before it on a shortest path.

        Paths start at the nodes with the newest step, or only at the first of them if all nodes need the same model. A
        node that no path reaches takes the state directly from that first node.
        """
        newest_nodes = sorted(node for node, step in steps.items() if step == max(steps.values()))
        rounds = self.rounds
        if rounds.needs_one_start or rounds.has_one_model or rounds.works_on_request:
            newest_nodes = newest_nodes[:1]
        graph = nx.complete_graph(steps) if self.graph is None else self.graph.subgraph(steps)
        paths = nx.multi_source_dijkstra_path(graph, newest_nodes, weight=lambda *_: 1)
        receivers = [node for node in steps if node not in newest_nodes]
        return {node: paths[node][-2] if node in paths else newest_nodes[0] for node in receivers}

    def _hand_over(self, holders: Mapping[str, Stateful]) -> Handover:
        return Handover.build(self.rounds.state, None, self.rounds.round, self.rounds.origin, 0.0, holders)

    def _take(self, source: int, holders: Mapping[str, Stateful]) -> bool:
        """Fetch and load the state of node `source`; return False if that fails and this node will come back later."""
        world = self.world
        self._wait_until(lambda: self._has_offered(source))
        try:
            offer = b"" if self._is_dead(source) else self._store.get(f"offer/{source}")
            if not offer:
                raise BrokenLinkError("it has failed")
            state = fetch_state(world.port, offer, world.rank, self._hand_over(holders), world.notify)
        except (BrokenLinkError, OSError) as error:
            failure = f"got no state from node {source}: {error}"
            if not world.transport.survive:
                raise LostNeighborError(f"node {world.rank} {failure}; copy that node's checkpoint to it") from error
            self.driver.leave(f"it {failure}")
            return False
        with torch.no_grad():
            self.rounds.round = state.restore(self.rounds.state, holders)[0]
        return True

    def _has_offered(self, node: int) -> bool:
        """Return whether a node has published its offer, or is dead and will publish none."""
        return bool(self._store.check([f"offer/{node}"])) or self._is_dead(node)

    def _is_dead(self, node: int) -> bool:
        return self.world.transport.survive and Liveness(self.world.store).is_dead(node)

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        timeout_s = self.world.transport.timeout_s
        deadline_s = monotonic() + timeout_s
        while not poll(condition, LOOK_S):
            self.counts.check_others(self.number, _PLACE)
            if monotonic() > deadline_s:
                raise LostNeighborError(
                    f"node {self.world.rank} waited {timeout_s:g} s in {_PLACE} for the others' checkpoints; every "
                    "rank must enter it"
                )
