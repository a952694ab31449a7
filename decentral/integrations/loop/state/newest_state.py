"""Brings all nodes to the newest state that any of them has loaded, before their first loop of `optimizer.steps`.

Each node tells its step. One whose checkpoint is lost or older then takes model, optimizer and schedulers from a
neighbor, which may have had to do the same. What the algorithm holds of edges starts anew at all nodes.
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

GRACE_S, LOADED_BYTES_S = 5.0, 5e6
"""While no node is known to have a checkpoint, nodes wait for each other only so long, and as long as reading one at
this rate would take."""
_PLACE = "its first loop of optimizer.steps"
_HAS_LOADS = "has loads"
_VOTES = "votes"
_RESULT = "result"


@dataclass(eq=False)
class NewestState:
    """The agreement of one wrapped model on this rank.

    Args:
        optimizer: the user's own.
        graph: of the nodes' links; None if all may talk.
        number: of the model among those that the job has wrapped.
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
        self._is_due = not (trains_alone or self.world.returns)

    def announce_load(self) -> None:
        """Let the nodes without a checkpoint wait for this one."""
        if self._is_due and not self.rounds.step_count:
            self._store.set(_HAS_LOADS, "1")

    def agree(self, step: int, scheduler: LRScheduler | None, optimizers: Sequence[Optimizer]) -> int:
        """Return the job's step, whose state this node then has. Only the first call does anything.

        Args:
            step: of the state that this node has.
            scheduler: that the loop names; None to look for those of the optimizers.

        Raises:
            LostNeighborError: another node has failed, and the job does not survive that.
        """
        if not self._is_due:
            return step
        self._is_due = False
        ranks = self.world.ranks
        are_alike = len({*ranks.agree(_PLACE, step)[0]}) == 1  # or the node has no whole checkpoint
        own = -1 if self.rounds.step_count else step * are_alike
        text = self._vote(own) if ranks.is_first else b"{}"
        steps = {int(node): int(each) for node, each in json.loads(ranks.broadcast_bytes(_PLACE, text)).items()}
        if own > 0 and self.world.rank not in steps and not self.driver.is_left_out:
            line = f"node {self.world.rank} has loaded step {own} after the others had begun without a checkpoint"
            log_event(logging.WARNING, "late_load", f"{line}; add a barrier after the load", node=self.world.rank)
        if self.world.rank not in steps or min(steps.values()) in (-1, max(steps.values())):
            if not are_alike:
                raise ConfigError(f"the ranks of node {self.world.rank} have loaded different steps; load one on all")
            return step
        with self.rounds.wait_since(monotonic()):
            self._spread(steps, find_schedulers(optimizers) if scheduler is None else [scheduler])
        return max(steps.values())

    def _vote(self, step: int) -> bytes:
        """Return the steps by node, as JSON. A node that has trained already tells -1, and does not wait."""
        store = self._store
        store.append(_VOTES, json.dumps([self.world.rank, step]) + "\n")  # type: ignore[attr-defined]
        if step < 0:
            return b"{}"
        starting = self.world.transport.list_starting_nodes(self.world.size)
        grace_ends_s = monotonic() + GRACE_S + self.model.x.nbytes / LOADED_BYTES_S

        def is_decided() -> bool:
            votes = dict(map(json.loads, store.get(_VOTES).splitlines()))
            is_fresh = monotonic() > grace_ends_s and not store.check([_HAS_LOADS])
            if is_fresh or all(node in votes or self._is_dead(node) for node in starting):
                store.compare_set(_RESULT, "", json.dumps(votes))
            return bool(store.check([_RESULT]))

        self._wait_until(is_decided)
        return bytes(store.get(_RESULT))

    def _spread(self, steps: Mapping[int, int], schedulers: Sequence[LRScheduler]) -> None:
        """Take the newest state if this node lacks it, pass it on, and wait until all have it."""
        node = self.world.rank
        rounds = self.rounds
        sources = self._choose_sources(steps)
        holders: dict[str, Stateful] = {name: each for name, each in rounds.shared.items() if name != "steps"}
        holders |= {UNTRAINED: UntrainedTensors(self.model), OPTIMIZER: divide_optimizer(self.optimizer, self.model)}
        holders |= {f"scheduler.{place}": scheduler for place, scheduler in enumerate(schedulers)}
        self.model.check_unchanged()
        self.model.read_parameters()
        has_state = node not in sources or self._take(sources[node], holders)
        if has_state and steps[node] < (newest := max(steps.values())) and self.world.ranks.is_first:
            found = f"a checkpoint of step {steps[node]}" if steps[node] else "no checkpoint"
            line = f"node {node} has {found}, and starts at step {newest} with the model of node {sources[node]}"
            self.world.open_announcements().post(line, line)
        is_source = has_state and node in sources.values()
        with offer_state(self.world.port, self._hand_over(holders)) if is_source else nullcontext("") as offer:
            self._store.set(f"offer/{node}", offer)
            self._wait_until(lambda: all(self._has_offered(other) for other in sources))
        self.model.point_together_at(self.model.x)
        rounds.restart()
        rounds.observer.after_return()

    def _choose_sources(self, steps: Mapping[int, int]) -> dict[int, int]:
        """Return for each node that is to take another's state the node from which it does."""
        newest = sorted(node for node, step in steps.items() if step == max(steps.values()))
        rounds = self.rounds
        if rounds.needs_one_start or rounds.has_one_model or rounds.works_on_request:
            newest = newest[:1]
        graph = nx.complete_graph(steps) if self.graph is None else self.graph.subgraph(steps)
        paths = nx.multi_source_dijkstra_path(graph, newest, weight=lambda *_: 1)
        return {node: paths[node][-2] if node in paths else newest[0] for node in steps if node not in newest}

    def _hand_over(self, holders: Mapping[str, Stateful]) -> Handover:
        return Handover.build(self.rounds.state, None, self.rounds.round, self.rounds.origin, 0.0, holders)

    def _take(self, source: int, holders: Mapping[str, Stateful]) -> bool:
        """Return whether the state has come. Under `survive`, a node that gets none comes back later."""
        world = self.world
        self._wait_until(lambda: self._has_offered(source))
        try:
            if self._is_dead(source) or not (offer := self._store.get(f"offer/{source}")):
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
        return bool(self._store.check([f"offer/{node}"])) or self._is_dead(node)

    def _is_dead(self, node: int) -> bool:
        return self.world.transport.survive and Liveness(self.world.store).is_dead(node)

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        deadline_s = monotonic() + (timeout_s := self.world.transport.timeout_s)
        while not poll(condition, LOOK_S):
            self.counts.check_others(self.number, _PLACE)
            if monotonic() > deadline_s:
                raise LostNeighborError(
                    f"node {self.world.rank} waited {timeout_s:g} s in {_PLACE} for the others' checkpoints; every "
                    "rank must enter it"
                )
