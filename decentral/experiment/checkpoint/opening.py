"""Open the checkpointer that a run needs: in one process, on ranks, or on ranks that survive failures."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext

from decentral.experiment.checkpoint.checkpointers import Checkpointer, RankCheckpointer
from decentral.experiment.checkpoint.policy import CheckpointPolicy, Signals
from decentral.runtime.drivers.driver import Driver
from decentral.runtime.launch.world import World
from decentral.runtime.transport.groups.tree_messages import TreeMessages
from decentral.topology.topology import Topology


def link_checkpointers(
    policy: CheckpointPolicy | None, world: World, epoch: int, topology: Topology | None
) -> AbstractContextManager[TreeMessages | None]:
    """Connect the ranks of a run in a tree, over which they agree on checkpoints.

    Call this before the run sends its first model, which fills slow links. The context yields None if the run has no
    policy, or if it survives failures: then the ranks agree over the membership's links.
    """
    if policy is None or not policy.can_save or world.transport.survive:
        return nullcontext()
    return closing(world.connect_tree(epoch, "checkpoints", topology))


@contextmanager
def open_checkpointer(
    policy: CheckpointPolicy | None,
    driver: Driver,
    world: World | None,
    tree: TreeMessages | None,
    is_asynchronous: bool,
) -> Iterator[Checkpointer | None]:
    """Open the checkpointer that the training loop calls between rounds or segments; yield None without a policy.

    While the context is open, SIGUSR1 and SIGTERM request checkpoints. A normal exit waits until the latest checkpoint
    is complete.

    Args:
        policy: checkpoint policy; None for a run that is not checkpointed.
        world: all ranks; None in a simulator.
        tree: what `link_checkpointers` has yielded.
    """
    if policy is None or not policy.can_save:
        yield None
        return
    hosted = driver.hosted_nodes
    survives = world is not None and world.transport.survive
    # Node 0's timer is enough for all nodes, unless they may go on after it has failed or has taken all its steps.
    has_timer = survives or is_asynchronous or 0 in hosted
    signals = Signals(policy.interval_s if has_timer else None)
    if world is None:
        checkpointer = Checkpointer(policy, signals, hosted)
    elif tree is None:
        from decentral.experiment.checkpoint.survivors import SurvivorCheckpointer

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
