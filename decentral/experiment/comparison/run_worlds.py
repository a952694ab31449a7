"""Gives each run of a comparison on real processes the ranks that it needs.

The job starts without supervisors and without `survive`. A run with `survive` has all of its links and checks, and
leaves out nodes that stand still; but a process that dies ends the comparison. The baseline of one node has only the
first ranks. Nodes of several ranks are connected anew for each run, since a divergence ends the ranks' collectives.
"""

from collections.abc import Callable
from dataclasses import replace
from math import inf

from decentral.config import Transport
from decentral.errors import ConfigError, DivergedError, ExcludedNodeError
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.runtime.averaged_model import TrainedModules
from decentral.runtime.launch.nodes.forming import form_nodes
from decentral.runtime.launch.world import World


def check_real_nodes(prepared: PreparedRun) -> None:
    """Raise ConfigError if a method has a number of `nodes` that only the simulator can run."""
    if prepared.method.nodes not in (None, 1):
        raise ConfigError(
            f"found `nodes: {prepared.method.nodes}` in {prepared.label}, but real processes train on all nodes or on "
            "one; remove it, or simulate the nodes"
        )


def run_in_own_world(
    world: World, prepared: PreparedRun, epoch: int, run: Callable[[World], TrainedModules]
) -> TrainedModules:
    """Call `run` with the world that a run needs, on those ranks that take part. All ranks call this together.

    Args:
        world: this rank's world of nodes.
        epoch: number of the run in this job.
    """
    if world.ranks.size == 1 and prepared.nodes == world.size and not prepared.survives:
        return run(world)
    job = _build_job(world, prepared, epoch)
    trained = TrainedModules()
    try:
        if job.rank < job.size:
            trained = _run_as_node(form_nodes(job, world.ranks.size, None, is_patient=True), run)
    except DivergedError:
        _wait_for_all(world.job, epoch)
        raise
    _wait_for_all(world.job, epoch, is_idle=job.rank >= job.size)
    return trained


def _build_job(world: World, prepared: PreparedRun, epoch: int) -> World:
    """Return the world of all ranks of a run, which shares nothing with those of other runs."""
    job = world.job.separate(f"world/{epoch}")
    given = job.transport
    if prepared.nodes < world.size:
        alone = Transport(timeout_s=given.timeout_s, connect_timeout_s=given.connect_timeout_s)
        transport = alone.model_copy(update={"interface": given.interface})
        return replace(job, size=world.ranks.size, transport=transport, mpi_context=None, pacer=None)
    return add_survival(job) if prepared.survives else job


def add_survival(job: World) -> World:
    """Return a world of `World.separate` with `survive`."""
    return replace(job, transport=job.transport.model_copy(update={"survive": True}), mpi_context=None, backend=None)


def _run_as_node(world: World, run: Callable[[World], TrainedModules]) -> TrainedModules:
    try:
        return run(world)
    except ExcludedNodeError:  # the others have ended the run without this node
        return TrainedModules()
    finally:
        world.leave_node(graceful=True)


def _wait_for_all(job: World, epoch: int, is_idle: bool = False) -> None:
    """Wait until all ranks have ended a run, however long that takes; a launcher ends the job if one of them dies."""
    job.meet(
        f"world/{epoch}/ended", call="the barrier between two runs of a comparison", patience_s=inf, is_idle=is_idle
    )
