"""Open the checkpointer that a run needs: in one process, on ranks, or on ranks that survive failures."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext

from decentral.experiment.checkpoint.checkpointers import Checkpointer, RankCheckpointer
from decentral.experiment.checkpoint.policy import CheckpointPolicy, Signals
from decentral.experiment.checkpoint.survivors import SurvivorCheckpointer
from decentral.runtime.drivers.driver import Driver
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.world import World
from decentral.runtime.transport.groups.tree_messages import TreeMessages
from decentral.topology.topology import Topology


def link_checkpointers(
    policy: CheckpointPolicy | None, world: World, epoch: int, topology: Topology | None
) -> AbstractContextManager[TreeMessages | None]:
    """Link the ranks of a run for agreeing on checkpoints; before its first model is sent, which fills slow lines."""
    if policy is None or world.transport.survive:  # then the membership's links serve
        return nullcontext()
    return closing(world.connect_tree(epoch, "checkpoints", topology))


@contextmanager
def open_checkpointer(
    policy: CheckpointPolicy | None, driver: Driver, world: World | None, tree: TreeMessages | None
) -> Iterator[Checkpointer | None]:
    """Open what the training loop calls between rounds or segments; None without a policy.

    Args:
        policy: checkpoint policy; None for a run that is not checkpointed.
        world: all ranks; None in a simulator.
        tree: from `link_checkpointers`.
    """
    if policy is None:
        yield None
        return
    hosted = driver.hosted_nodes
    survives = world is not None and world.transport.survive
    signals = Signals(policy.interval_s if survives or 0 in hosted else None)  # one clock is enough, unless it may fail
    if world is None:
        checkpointer = Checkpointer(policy, signals, hosted)
    elif tree is None:
        assert isinstance(driver, RankDriver)
        checkpointer = SurvivorCheckpointer(policy, signals, driver, world)
    else:
        checkpointer = RankCheckpointer(policy, signals, world, tree)
    with signals.catch():
        succeeded = False
        try:
            yield checkpointer
            checkpointer.wait_until_complete()
            succeeded = True
        finally:
            checkpointer.close(succeeded)
