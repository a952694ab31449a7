"""The process that runs a job's script: what Python and `decentral.init` do around it, and its host's disk."""

from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from torch.optim import Optimizer

import decentral
from decentral.errors import LostNeighborError
from decentral.integrations.loop import job as job_module
from decentral.integrations.loop.crash_report import LINGER_S
from decentral.integrations.loop.session import Session
from decentral.runtime.coordination.ending import Cause, Fate
from decentral.runtime.survival.driver import SurvivingDriver
from tests.fault_schedules.jobs.training import Model, train
from tests.fault_schedules.simulation.hosts import Host
from tests.fault_schedules.simulation.rank import Rank

if TYPE_CHECKING:
    from tests.fault_schedules.jobs.run import Job

_EARLIER_JOB = "an earlier job"


class ScriptError(Exception):
    """An error of the script itself, which ends the job."""


class Checkpoint(NamedTuple):
    """The three state dicts of a rank."""

    model: dict[str, Any]
    optimizer: dict[str, Any]
    algorithm: dict[str, Any]

    @property
    def step(self) -> int:
        return self.algorithm.get("job_step", self.algorithm["round"])

    @property
    def is_of_earlier_job(self) -> bool:
        return self.algorithm["job"] == _EARLIER_JOB


class ScriptRank(Rank):
    """A process with a session of its own, in which it runs `train`.

    Attributes:
        ending: what the script is to raise once it has spent the time of its phase; None to go on.
    """

    network: "Job"

    def __init__(self, host: Host, *, returns: bool) -> None:
        super().__init__(host, returns=returns)
        self.model = Model()
        self.session: Session | None = Session(self.world)
        self.ending: BaseException | None = None

    def restore_globals(self) -> None:
        job_module._session = self.session

    def on_driver(self, driver: SurvivingDriver) -> None:
        super().on_driver(driver)
        driver.health.reporter.periodic_tasks.append(partial(self.network.see_component, self))

    @property
    def origin(self) -> int:
        """The step of the earlier job's checkpoint from which the model descends."""
        return int(self.model.origin)

    @property
    def companions(self) -> tuple[int, ...]:
        """The nodes with which this one has last stepped or averaged; empty if they have done so without it."""
        return self.driver.health.companions

    def run_script(self) -> Fate:
        """Run the script and shut down, and return what the supervisor makes of the process's exit.

        Raises:
            LostNeighborError: the script has failed, although its node takes part and no error has ended the job.
        """
        ending = self.host.ending
        try:
            train(self, self.model)
        except SystemExit:
            pass
        except ScriptError as error:
            ending.decide(Cause(1, str(error), self.number))
            decentral.shutdown()
            return Fate.TROUBLE
        except LostNeighborError:
            is_evicted = self.world.is_evicted(self.number)
            self.sleep(0.0 if is_evicted else LINGER_S)
            has_cause = ending.read_cause() is not None
            if not (has_cause or is_evicted):
                raise
            decentral.shutdown()
            return Fate.TROUBLE if has_cause else Fate.FAILED
        decentral.shutdown()
        fate = ending.read_exit(self.number).fate
        return fate if fate in (Fate.MINORITY, Fate.EARLY) else Fate.FINISHED

    def enter(self, phase: str) -> None:
        """Spend the time of a phase of the script, in which faults may begin."""
        self.network.enter(self, phase)
        if self.ending is not None:
            raise self.ending

    def load(self, optimizer: Optimizer) -> Checkpoint | None:
        """Return the checkpoint on the host's disk. That of an earlier job is the first state, at a later step."""
        disks = self.network.disks
        step = self.network.schedule.checkpoints[self.number]
        if self.number not in disks and step:
            algorithm = decentral.state_dict(optimizer) | {"round": step, "job_step": step, "job": _EARLIER_JOB}
            weights = {name: tensor + step for name, tensor in Model().state_dict().items()}
            disks[self.number] = Checkpoint(weights, optimizer.state_dict(), algorithm)
        return deepcopy(disks.get(self.number))

    def save(self, model: dict[str, Any], optimizer: dict[str, Any], algorithm: dict[str, Any]) -> None:
        """Overwrite the checkpoint on the host's disk."""
        weights = {name: tensor.clone() for name, tensor in model.items()}
        self.network.save(self, Checkpoint(weights, optimizer, algorithm))

    def save_model(self) -> None:
        """Write the job's model."""
        self.network.see_saver(self)
