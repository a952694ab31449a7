"""What a script's job does when a node fails. The session chooses one policy, and asks it wherever the two differ."""

import os
from collections.abc import Callable, Mapping, Sequence

import networkx as nx

from decentral.errors import ConfigError
from decentral.integrations.loop.crash_report import CrashReport
from decentral.integrations.loop.ddp.ddp_watcher import DDPWatcher
from decentral.integrations.loop.state.newest_state import NewestState
from decentral.integrations.loop.steps.step_loop import StepLoop
from decentral.integrations.loop.watch.watcher import Watcher
from decentral.integrations.loop.wrapped_model import WrappedModel
from decentral.runtime.launch.launchers.detection import SUPERVISED_SCRIPT
from decentral.runtime.launch.world import World
from decentral.runtime.planning.method_loading import check_survival, check_surviving_topology
from decentral.runtime.replica.replica import Replica


class FailFast:
    """The policy of a job that ends with its first failure. `Survival` replaces it under `survive`.

    Attributes:
        crash_report: the class that reports a script's uncaught error.
        ddp_watcher: the class that watches a model whose gradients all ranks average.
    """

    crash_report = CrashReport
    ddp_watcher = DDPWatcher

    def __init__(self, world: World) -> None:
        self.world = world
        self._has_model = False
        self._may_survive = True  # whether the script has done nothing so far that `survive` refuses

    def check_wrap(self) -> None:
        """Raise ConfigError if the job cannot wrap a further model."""
        if self._has_model:
            self.rule_out_survival(
                "found a second decentral.wrap with `survive`, but a fault-tolerant job trains one model; put the "
                "models into one module, and wrap it once with a list of the optimizers; or remove `survive`"
            )

    def check_neighbors(self) -> None:
        """Raise ConfigError if the job cannot use `decentral.neighbors`."""
        self.rule_out_survival(
            "decentral.neighbors cannot be combined with `survive`, which supports only a wrapped model"
        )

    def rule_out_survival(self, refusal: str) -> None:  # noqa: ARG002
        """Note that the script does what `survive` does not support; with `survive`, raise the refusal."""
        if self._may_survive:
            self._may_survive = False
            self._tell_supervisors()

    def _tell_supervisors(self) -> None:
        """Say whether they may advise `survive` when a rank is lost."""
        if self.world.speaks_for_job and SUPERVISED_SCRIPT in os.environ:
            self.world.open_ending().report_survivable(self._may_survive)

    def build_loop(
        self, watcher: Watcher, graph: nx.Graph | None, list_watchers: Callable[[], Mapping[int, Watcher]]
    ) -> StepLoop:
        """Return what runs `optimizer.steps` for a model; see `NewestState` and `StepLoop` for the arguments."""
        return StepLoop(self.world, watcher, list_watchers, NewestState(self.world, watcher, graph))

    def share_state(self, replica: Replica) -> None:
        """Add to `replica.shared` what other nodes may need of this one; raise ConfigError if it cannot be sent."""

    def add_model(self, wrapped: WrappedModel) -> None:
        """Note that `wrap` has succeeded."""
        self._has_model = True
        plan = wrapped.plan.node_plan
        transport = self.world.transport.model_copy(update={"survive": True})
        try:
            check_survival(plan.algorithm, transport, self.world.size, wrapped.plan.description)
            check_surviving_topology(plan.algorithm, plan.topology, ())
        except ConfigError:
            self._may_survive = False
        self._tell_supervisors()

    def should_save(self) -> bool:
        """Return whether this rank is the one to save the job's model; see `decentral.should_save`."""
        return self.world.speaks_for_job

    def close_model(self, wrapped: WrappedModel, why: str) -> None:
        """Close a wrapped model; `why` says why no further step can be taken."""
        wrapped.close(why)

    def see_error(self, error: BaseException, models: Sequence[WrappedModel]) -> None:
        """Note that the script ends by an error, before its models are closed."""

    def see_end(self, wrapped: WrappedModel) -> None:
        """Note that the script ends, with or without an error, before a model is closed."""

    def rescue_model(self) -> None:
        """After all models are closed, keep the job's model from being lost with the rank that was to save it."""
