"""The agreement on the newest checkpoint under `survive`, where nodes may miss the start of the job.

A node that comes to a running job with a newer checkpoint takes the lead: it trains on from its own state, and the
other nodes leave and rejoin with that state (`link_policy.py`). A checkpoint of the running job itself is
never newer, even if it stems from a minority that has run ahead.
"""

from collections.abc import Mapping
from secrets import token_hex
from typing import Any, cast

import torch

from decentral.errors import ConfigError
from decentral.integrations.loop.state.newest_state import FIRST_LOOP, NewestState
from decentral.runtime.coordination.barrier import Outcome, Place
from decentral.runtime.events import NodeEvent
from decentral.runtime.survival.driver import SurvivingDriver
from decentral.runtime.survival.node import SurvivingNode


class SurvivingNewestState(NewestState):
    """A `NewestState` that starts without late nodes, and lets a late node with a newer checkpoint take the lead."""

    driver: SurvivingDriver

    def __post_init__(self) -> None:
        super().__post_init__()
        self._job = self._coordination.decide("job", token_hex(8))
        self._loaded_step = 0  # of another job's checkpoint
        self._may_be_newer = self.world.returns  # until this node has joined the others
        self.watcher.before_return = self._refuse_to_lose_state

    def name_job(self) -> dict[str, str]:
        return {"job": self._job}

    def see_load(self, step: int, saved: Mapping[str, Any]) -> None:
        is_of_another_job = saved.get("job") != self._job
        self._loaded_step = step if is_of_another_job and not self.replica.step_count else 0

    def is_newer_than_job(self) -> bool:
        """Whether this node has yet to join the others, and has a newer checkpoint. Its ranks call this together."""
        if self._may_be_newer:
            is_newer = self._loaded_step > 0 and self._loaded_step > self._coordination.read_job_step()
            self._may_be_newer = not self.world.ranks.any(FIRST_LOOP, not is_newer)
        return self._may_be_newer

    def take_lead(self) -> None:
        """Train on from the checkpoint of a node that `is_newer_than_job`, so that the other nodes follow."""
        if self.replica.works_on_request:  # the job's model is in tokens, which this node lacks
            self._refuse_to_lose_state()
        self._may_be_newer = False
        self.model.check_unchanged()
        self.model.read_parameters()
        with torch.no_grad():
            cast("SurvivingNode", self.replica.node).take_lead(self._loaded_step)
        self.watcher.loads.forget()
        if self.world.ranks.is_first:
            line = f"node {self.world.rank} has a checkpoint of step {self._loaded_step}, from which the job resumes"
            self.world.open_announcements().post_event(NodeEvent(line, "older_checkpoint", {"node": self.world.rank}))

    def _refuse_to_lose_state(self) -> None:
        if self.is_newer_than_job():
            raise ConfigError(
                f"node {self.world.rank} has a checkpoint of step {self._loaded_step}, which is newer than the job; "
                "only a loop of `optimizer.steps` without tokens can distribute it, so restart the job with this host"
            )

    def _start_with(self, steps: Mapping[int, int]) -> bool:
        if self.driver.leave_together() or (steps and self.world.rank not in steps):
            self._may_be_newer = True
            self.driver.leave("it arrived too late for the start")
            return False
        if steps:  # a node that hangs before its first step would not notice that the others wait for it
            self.driver.membership.give_up_others(steps, "it was absent at the start")
        self.driver.membership.update_standing(resumed_step=max(steps.values(), default=0))
        return True

    def _check_barrier(self, place: Place, outcome: Outcome) -> None:
        """Go on with the nodes that have come."""

    def _give_up(self, failure: str) -> None:
        self.driver.leave(f"it {failure}")
