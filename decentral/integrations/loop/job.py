"""This process as a rank of a job, under any launcher: one session, from `decentral.init` to `decentral.shutdown`."""

import atexit
import os
from itertools import count
from typing import TYPE_CHECKING

from decentral.errors import ConfigError
from decentral.integrations.loop.arguments.overrides import Overrides, read_emulation
from decentral.integrations.loop.arguments.settings import SectionSpec, prefix_errors_with_key, resolve_transport
from decentral.integrations.loop.crash_report import CrashReport
from decentral.integrations.loop.measurement.step_log import StepLog
from decentral.integrations.loop.session import Session
from decentral.integrations.loop.wrapped_model import find_ending_error
from decentral.integrations.mistakes import entry_point, install_hook
from decentral.patches.spawned_process import is_worker_importing_script
from decentral.runtime.launch.groups.default_group import DefaultGroup, adopt_ranks
from decentral.runtime.launch.launchers.detection import detect_launcher
from decentral.runtime.launch.launchers.rank_count import check_one_job
from decentral.runtime.launch.nodes.counting import RanksPerNode, count_ranks_per_node
from decentral.runtime.launch.nodes.forming import form_nodes
from decentral.runtime.launch.own_device import find_local_rank, settle_local_rank
from decentral.runtime.launch.world import World

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

_RUN_NUMBERS = count()
_world: World | None = None
_session: Session | None = None
_default_group: DefaultGroup | None = None
_crash_report: CrashReport | None = None
_overrides = Overrides()
_log: StepLog | None = None


@entry_point('give other settings in a mapping, as in init({"survive": True})')
def init(
    transport: SectionSpec | None = None,
    *,
    timeout_s: float | None = None,
    connect_timeout_s: float | None = None,
    ranks_per_node: RanksPerNode = 1,
    max_nodes: int | None = None,
) -> None:
    """Connect this process to the other ranks of the job, like `torch.distributed.init_process_group`.

    Call it once on every rank, before `wrap`, and on NVIDIA's GPUs before NCCL connects. It reads the rank and the
    world size from the launcher; without one, the process is the only rank. It also creates torch.distributed's default
    process group, unless the script has one.

    Args:
        transport: the name of a transport, or a mapping with the keys of an experiment's `transport` section, such as
            `{"survive": True}` for a fault-tolerant job.
        timeout_s: how many seconds a step waits for a neighbor. The default is 30 minutes, as in torch, so that one
            rank can evaluate or save while the others wait. A neighbor that has exited is detected immediately. Without
            `survive`, it is also the timeout of the default process group, unless the script sets another.
        connect_timeout_s: how many seconds ranks wait for each other in `init` and `wrap`. Default: 30 minutes.
        ranks_per_node: how many consecutive ranks form one node (model replica), or `"host"` for all ranks that the
            launcher has started on a host. The ranks of a node average their gradients as DDP does, or hold FSDP2
            shards, and each exchanges one shard of the model with other nodes. `rank` and `size` then count nodes.
        max_nodes: the number of nodes to which the job may grow. It requires `survive` and `decentral supervise`.
            `size` then returns this number, and `decentral supervise --join` fills the slots that are vacant at the
            start.

    Raises:
        ConfigError: if `init` was already called, the transport is unknown, or the ranks cannot be grouped into nodes
            of `ranks_per_node`.
        MissingEnvironmentError: if the launcher's environment variables are incomplete, or rank 0 cannot be reached.
        LostNeighborError: if a rank does not connect in time.

    Example:
        >>> decentral.init(timeout_s=60)
    """
    global _world, _session, _default_group, _crash_report, _overrides, _log
    if _session is not None:
        raise ConfigError("decentral.init() was called before; call it once, or call decentral.shutdown() in between")
    if is_worker_importing_script():
        raise ConfigError(
            "found decentral.init() in a worker process that imports this script, such as a DataLoader worker; put the "
            'program under `if __name__ == "__main__":`'
        )
    adopt_ranks()
    with prefix_errors_with_key():
        timeouts = {"timeout_s": timeout_s, "connect_timeout_s": connect_timeout_s}
        section = resolve_transport(transport, **timeouts, emulate=read_emulation(os.environ))
    launched = detect_launcher()
    check_one_job(launched)
    if max_nodes is not None and (not section.survive or launched is None):
        raise ConfigError(
            'found max_nodes without `survive` or without a supervisor; call decentral.init({"survive": True}, ...), '
            "and start the script with `decentral supervise`"
        )
    node_size = count_ranks_per_node(ranks_per_node, launched)
    if launched is None:
        job = World.single_rank(section)
    else:
        job = World.join(launched, section, None, 0, None, max_nodes=max_nodes, ranks_per_node=node_size)
    _world = job  # so that `shutdown` closes it, even if one of the next steps fails
    settle_local_rank(job)
    _overrides = Overrides.of_job(job)
    _log = None if _overrides.measurement is None else StepLog.open(job, _overrides.measurement)
    world = _world = form_nodes(job, ranks_per_node, launched)
    _session = Session(world, _RUN_NUMBERS, _log)
    _default_group = DefaultGroup(world)
    if job.size > 1:
        _crash_report = _session.failures.crash_report(world, _session.progress, _session.is_wrapped)
    atexit.register(shutdown)


def has_session() -> bool:
    """Return whether `init` has been called, and `shutdown` has not been since."""
    return _session is not None


def ensure_init(ranks_per_node: RanksPerNode | None = None) -> None:
    """Call `init` unless the script has done so.

    Raises:
        ConfigError: the script has called `init` with another `ranks_per_node`.
    """
    if _session is None:
        init(ranks_per_node=1 if ranks_per_node is None else ranks_per_node)
        return
    node_size = _session.world.ranks.size
    if ranks_per_node is not None and count_ranks_per_node(ranks_per_node, detect_launcher()) != node_size:
        raise ConfigError(
            f"found ranks_per_node={ranks_per_node!r} after decentral.init, which has set it to {node_size}; pass the "
            "value to decentral.init"
        )


def count_ranks() -> int:
    """Return the number of nodes of the job, also before `init`; 1 without a launcher."""
    if _session is not None:
        return _session.world.size
    adopt_ranks()
    return 1 if (launched := detect_launcher()) is None else launched.size


def survives() -> bool:
    """Return whether the job goes on without ranks that die."""
    return get_session().world.transport.survive


def rank() -> int:
    """Return the index of this process's node, from 0 to `size() - 1`.

    With one rank per node, the default, this is the global rank.

    Example:
        >>> decentral.rank()
        0
    """
    return get_session().world.rank


def local_rank() -> int:
    """Return the index of this process on its host, starting at 0.

    Use it to select a GPU. It also works if the launcher provides no local rank.

    Example:
        >>> decentral.local_rank()
        0
    """
    get_session()  # raises before `init`
    return find_local_rank() or 0


def size() -> int:
    """Return the number of nodes (model replicas). With one rank per node, this is the world size.

    Example:
        >>> decentral.size()
        1
    """
    return get_session().world.size


def should_save() -> bool:
    """Return `True` on the one rank of the job that should save the model and print results.

    Use it in place of `rank == 0`. With `survive`, it selects the first node that took part in the latest average or
    step, so a job still saves after its first host has failed. It is `False` on the minority side of a network
    partition.

    Example:
        >>> with decentral.evaluate_averaged(model):
        ...     if decentral.should_save():
        ...         torch.save(model.state_dict(), "model.pt")
    """
    return get_session().should_save()


def node_mesh(device_type: str | None = None, *, replicas: int = 1) -> "DeviceMesh":
    """Return a `DeviceMesh` of this node's ranks, to pass to `fully_shard`.

    All ranks of the node must call this function together. It never waits for another node, so it also works with
    `survive`.

    Args:
        device_type: the mesh's device type, such as `"cuda"` or `"cpu"`. Default: the host's accelerator, if it has
            one.
        replicas: for HSDP, the number of copies of each shard in the node. The mesh then has the dimensions
            `"replicate"` and `"shard"`; otherwise it has only `"shard"`.

    Raises:
        ConfigError: if `replicas` does not divide the number of ranks in the node.

    Example:
        >>> decentral.node_mesh().size()
        1
    """
    return get_session().node_groups.build_mesh(device_type, replicas)


def shutdown() -> None:
    """Close all links, without changing the models. It is called automatically when the program exits.

    Example:
        >>> decentral.shutdown()
    """
    global _world, _session, _default_group, _crash_report, _overrides, _log
    atexit.unregister(shutdown)
    if _session is not None and (error := find_ending_error()) is not None:
        _session.leave_after(error)
    for part in (_log, _crash_report, _session):
        if part is not None:
            part.close()
    if _session is not None and find_ending_error() is None:
        _session.failures.rescue_model()
    if _world is not None:
        _world.leave_node(graceful=True)
    for connection in (_default_group, _world):
        if connection is not None:
            connection.close()
    _world = _session = _default_group = _crash_report = _log = None
    _overrides = Overrides()


def get_session() -> Session:
    """Return what `init` has set up."""
    if _session is None:
        install_hook()
        raise ConfigError("decentral.init() has not been called; call it first, on every rank")
    return _session


def get_overrides() -> Overrides:
    """Return what the job's environment variables put in place of the script's arguments."""
    return _overrides


def get_step_log() -> StepLog | None:
    """Return the log of steps; None unless `decentral compare` has started the script."""
    return _log
