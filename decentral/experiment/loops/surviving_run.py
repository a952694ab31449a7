"""What a real rank of an experiment does around its training under `transport.survive`."""

from collections.abc import Iterator
from contextlib import contextmanager

from decentral.errors import PreemptedError
from decentral.experiment.loops.ddp import HostedDDP
from decentral.experiment.results.round_log import log_link
from decentral.integrations.loop.ddp.ddp_replica import DDPReplica
from decentral.integrations.loop.survival.gradients import SurvivingGradients
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.world import World
from decentral.runtime.survival.driver import SurvivingDriver
from decentral.runtime.survival.leaving import leave_on_trouble, report_minority


class HostedSurvivingTrees(HostedDDP):
    """Hosts a node of `tree-allreduce`, whose reducer takes the place of torch's DDP."""

    def _connect(self, replica: DDPReplica) -> None:
        self._reducer = SurvivingGradients(replica, lambda: replica.node.takes_step)

    @contextmanager
    def _accumulate(self) -> Iterator[None]:
        yield
        if self.replica.node.takes_step:
            self._reducer.finish()
            self._reducer.end_step()


@contextmanager
def survive_run(world: World, driver: RankDriver) -> Iterator[None]:
    """Let the other nodes go on if this rank ends the context by its host's own trouble, such as a full disk.

    At the end of training, all ranks of a node leave if one has, as after SIGTERM. None then waits for its links.
    """
    assert isinstance(driver, SurvivingDriver)
    driver.membership.recorder.log_link = log_link
    try:
        yield
    except PreemptedError:
        driver.leave_together()
        raise
    except (Exception, KeyboardInterrupt) as error:
        leave_on_trouble(world, error, [driver])
        raise
    driver.leave_together()
    if world.ranks.is_first:
        report_minority(world, driver.health)
