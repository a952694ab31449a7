"""Open the checkpointer that a run needs: in one process, on ranks, or on ranks that survive failures."""

from collections.abc import Iterator
from contextlib import contextmanager

from decentral.experiment.checkpoint.checkpointers import Checkpointer, RankCheckpointer
from decentral.experiment.checkpoint.policy import CheckpointPolicy, Signals
from decentral.experiment.checkpoint.survivors import SurvivorCheckpointer
from decentral.runtime.drivers.driver import Driver
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.world import World
from decentral.topology.topology import Topology


@contextmanager
def open_checkpointer(
    policy: CheckpointPolicy | None, driver: Driver, world: World | None, epoch: int, topology: Topology | None
) -> Iterator[Checkpointer | None]:
    """Open what the training loop calls between rounds or segments; None without a policy.

    Args:
        policy: checkpoint policy; None for a run that is not checkpointed.
        world: all ranks; None in a simulator.
        epoch: number of the run in this job.
        topology: None for a centralized method.
    """
    if policy is None:
        yield None
        return
    hosted, survives = driver.hosted_nodes, world is not None and world.transport.survive
    signals = Signals(policy.interval_s if survives or 0 in hosted else None)  # one clock is enough, unless it may fail
    if world is None:
        checkpointer = Checkpointer(policy, signals, hosted)
    elif survives:
        assert isinstance(driver, RankDriver)
        checkpointer = SurvivorCheckpointer(policy, signals, driver, world)
    else:
        checkpointer = RankCheckpointer(policy, signals, world, world.connect_tree(epoch, "checkpoints", topology))
    with signals.catch():
        succeeded = False
        try:
            yield checkpointer
            checkpointer.wait_until_complete()
            succeeded = True
        finally:
            checkpointer.close(succeeded)
