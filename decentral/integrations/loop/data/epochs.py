"""Implements `optimizer.epoch`: steps that last until all nodes have used their batches.

How many steps that takes depends on the nodes that die and come meanwhile. So an epoch consists of *parts*, each a loop
of `StepLoop`. After each part the nodes meet, and tell what they have left. The outcome stays in the job's store, where
a script that was started again finds it, and so goes through the same parts.

A node without a batch waits at the end of the part, if no other node needs its steps. Otherwise it asks all to end the
part, and takes part in later steps without a gradient. Under `survive`, the nodes at the barrier deal the unused
batches of common data out anew instead, so that they also take over those of a failed node.
"""

import json
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from typing import Any, NamedTuple

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from decentral.errors import ExcludedNodeError
from decentral.integrations.loop.data.feed import UNKNOWN_LENGTH, Feed
from decentral.integrations.loop.steps.step_loop import StepLoop
from decentral.integrations.loop.watch.watcher import Watcher
from decentral.runtime.coordination.barrier import Place
from decentral.runtime.coordination.data_position import Spans, count_numbers, join_spans
from decentral.runtime.launch.world import World

_CALL = "the end of its batches"


class Standing(NamedTuple):
    """Where the job is in its data, as all nodes know it after a barrier."""

    epoch: int
    used: int  # batches that the nodes have used in this epoch
    left: int  # the most batches that any node may yet use; 0 at the end of the epoch
    job_step: int  # at the barrier
    members: frozenset[int]  # the nodes that have come to the barrier

    @property
    def nodes(self) -> int:
        """How many nodes have come to the barrier."""
        return len(self.members)


class _NodeStanding(NamedTuple):
    """What one node knows of the fields of `Standing`."""

    epoch: int
    used: int
    left: int
    job_step: int
    is_idle: bool
    node: int
    spans: Spans | None  # the batches that are used; None unless the rest may be dealt out


class EpochLoop:
    """Runs the epochs of one wrapped optimizer. All ranks make the same calls.

    Attributes:
        standing: as of the last barrier; None before the first.
    """

    def __init__(self, world: World, watcher: Watcher, loop: StepLoop, feed: Feed) -> None:
        self._world = world
        self._coordination = watcher.replica.driver.coordination
        self._watcher = watcher
        self._replica = watcher.replica
        self._loop = loop
        self.feed = feed
        self.standing: Standing | None = None
        self._rollbacks = 0  # loads of a checkpoint after the first barrier, which then meet anew

    def load_position(self, position: Mapping[str, Any] | None) -> None:
        """Go on from what the feed's `state_dict` has returned. After the first epoch has begun, all ranks load."""
        if position is not None:
            self.feed.load_state_dict(position, is_rollback=self.standing is not None)
            self._rollbacks += self.standing is not None
            self.standing = None

    def iterate(self, epoch: int, scheduler: LRScheduler | None, optimizers: list[Optimizer]) -> Iterator[Any]:
        """Yield this node's batches of an epoch; see `GossipOptimizer.epoch`."""
        loop = self._loop
        if loop.has_ended:
            return
        loop.begin_call(0, scheduler, optimizers)
        standing = self.standing or self.meet()
        if standing.epoch < epoch:
            standing = self.begin_epoch(epoch)
        if standing.epoch == epoch:
            loop.enter_epoch(epoch)
        while standing.epoch == epoch and standing.left and not loop.has_ended:
            # Nodes at their own pace count the mean of their steps, and end by leaving.
            steps = UNKNOWN_LENGTH if self._replica.has_own_pace else standing.left
            with closing(self.iterate_passes(steps, scheduler, optimizers)) as passes:  # type: ignore[type-var]
                for _ in passes:
                    yield from self._iterate_step()
            standing = self.meet()

    def _iterate_step(self) -> Iterator[Any]:
        """Yield batches until the script has stepped the optimizer."""
        answers = self._watcher.optimizer_steps
        while self._watcher.optimizer_steps == answers:
            if not (batches := self.feed.take()):
                self._loop.expect_skipped_pass()
                return
            yield batches[0]

    def begin_epoch(self, epoch: int) -> Standing:
        """Go on to a later epoch, and return the standing at its start."""
        assert self.standing is not None
        if self.feed.epoch < epoch:  # it may be further, in a script that was started again
            self.feed.move_to(epoch)
        self.standing = self.standing._replace(epoch=epoch, used=0, left=UNKNOWN_LENGTH)
        return self.standing

    def iterate_passes(self, steps: int, scheduler: LRScheduler | None, optimizers: list[Optimizer]) -> Iterator[int]:
        """Run a part of at most so many steps. Yield the job's step for each pass for which the node has a batch."""
        assert self.standing is not None
        loop = self._loop
        replica = self._replica
        may_leave = replica.is_asynchronous and replica.node.algorithm.never_waits and not replica.works_on_request
        # A node that has missed the barrier may have no share, and asks for another barrier.
        is_counted = self._world.rank in self.standing.members and self.standing.left < UNKNOWN_LENGTH
        has_run_out = is_counted and not replica.works_on_request and not self._has_batch()
        with closing(loop.iterate_open_part(self.standing.job_step + steps, scheduler, optimizers)) as passes:  # type: ignore[type-var]
            for step in passes:
                if self._has_batch():
                    yield step
                elif may_leave:
                    break
                else:
                    loop.expect_skipped_pass()
                if not (may_leave or has_run_out or self._has_batch()):
                    has_run_out = True
                    loop.request_end()
        with suppress(ExcludedNodeError):  # the node rejoins before its next step
            loop.finish_left_loop()

    def _has_batch(self) -> bool:
        return self.standing is not None and self.feed.epoch == self.standing.epoch and self.feed.has_more()

    def meet(self) -> Standing:
        """Meet the other nodes before the first part or after a part, and return the new standing."""
        feed = self.feed
        replica = self._replica
        is_idle = replica.works_on_request and not self._watcher.optimizer_steps  # as a hub, which never uses a batch
        used = feed.count_used()
        spans = feed.position.join_used() if feed.is_common and self._world.transport.survive else None
        own = _NodeStanding(feed.epoch, used, feed.count_left(), self._loop.job_step, is_idle, self._world.rank, spans)
        rows = [_NodeStanding(*row) for row in self.gather("standing", own)]
        epoch = max(row.epoch for row in rows)
        if feed.epoch < epoch:  # its checkpoint is older, or it has missed the end of an epoch
            feed.move_to(epoch)
        current = [row for row in rows if row.epoch == epoch]
        working = [row for row in current if not row.is_idle] or current
        used = max(row.used for row in current)
        job_step = min(row.job_step for row in rows)  # a node may rejoin for a later round
        left = max(row.left for row in working)
        if all(row.spans is not None for row in current):
            spans = join_spans(*(row.spans or () for row in current))
            if feed.epoch == epoch:  # another node's checkpoint may be newer
                feed.position.vouch_for(spans)
            if not all(row.left for row in working):
                left = self._deal(epoch, spans, [row.node for row in working])
        self.standing = Standing(epoch, used, left, job_step, frozenset(row.node for row in rows))
        return self.standing

    def _deal(self, epoch: int, used: Spans, nodes: list[int]) -> int:
        """Deal the batches that are not used out to some nodes, and return how many the largest share has."""
        shares = dict(zip(sorted(nodes), self.feed.deal(used, len(nodes)), strict=True))
        if self.feed.epoch == epoch:  # it may be further, in a script that was started again
            self.feed.take_share(shares.get(self._world.rank, ()))
        return max(map(count_numbers, shares.values()))

    def gather(self, name: str, value: Any) -> list[Any]:
        """Return a value, fit for JSON, of each node that is with the job here; once for each name after a part.

        A node that is behind gets the values that the others have had.
        """
        world = self._world
        text = ""
        if world.ranks.is_first:
            place = Place(f"{name}/{self._loop.calls}/{self._rollbacks}", _CALL, world.transport.timeout_s)
            values = {world.rank: value} if self._loop.is_over else self._coordination.meet_or_learn(place, value)
            text = json.dumps([*values.values()])
        rows: list[Any] = json.loads(world.ranks.broadcast_bytes(_CALL, text.encode()))
        return rows
