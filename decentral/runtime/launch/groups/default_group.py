"""Sets up torch's default process group, which the functions of torch.distributed use when they are given no group.

With that group, `DistributedSampler`, `all_reduce` and `barrier` work beside decentral under every launcher. A script
may also call `init_process_group` itself, before or after `decentral.init`; the script's group then is the default.

Under `survive`, all groups are guarded (`survival/guarded_collectives.py`). A process that was started again gets a
group that knows its rank and size, and is connected to nobody. That group has the store of the node, so the node's
ranks can still make groups among themselves.
"""

import os
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qsl, urlsplit

import torch.distributed as dist

from decentral.errors import ConfigError
from decentral.patches.distributed_calls import list_operations, name_running_call, replace_function
from decentral.runtime.launch.groups.address_backend import bind_backend, choose_backends
from decentral.runtime.launch.launchers.detection import ADDRESS, detect_launcher
from decentral.runtime.launch.process_settings import use_environment
from decentral.runtime.launch.rendezvous.store_rendezvous import find_shared_port
from decentral.runtime.launch.world import World
from decentral.runtime.transport.deadlines import PATIENCE_S
from decentral.runtime.transport.link_errors import BrokenCollectiveError
from decentral.runtime.transport.store.operations import add_prefix

if TYPE_CHECKING:
    from decentral.runtime.survival.guarded_collectives import CollectiveGuard

UNCONNECTED = "unconnected"
"""Backend of the default group in a process that was started again."""
_INIT = dist.init_process_group
_NEW_GROUP = dist.new_group
LOCAL_ADDRESSES = ("localhost", "127.0.0.1", "::1")
_KEPT_STORES: list[Any] = []
"""Keeps the job's stores alive for a script's group that outlasts the job; torch holds no store written in Python."""


def adopt_ranks() -> None:
    """Set a launcher's variables from the process group of the script, if there is no launcher.

    Processes that `torch.multiprocessing.spawn` starts know their rank only by an argument.

    Raises:
        ConfigError: the group was not made by MASTER_ADDR and MASTER_PORT, where this package would meet too.
    """
    if not dist.is_initialized() or dist.get_world_size() == 1 or detect_launcher() is not None:
        return
    rank = str(dist.get_rank())
    size = str(dist.get_world_size())
    if missing := [name for name in ADDRESS if name not in os.environ]:
        raise ConfigError(
            f"found a process group of {size} ranks, but no {' and '.join(missing)} for the rendezvous; set them, or "
            "start the script with torchrun"
        )
    os.environ.update({"RANK": rank, "WORLD_SIZE": size})
    if os.environ["MASTER_ADDR"] in LOCAL_ADDRESSES:
        os.environ.update({"LOCAL_RANK": rank, "LOCAL_WORLD_SIZE": size})


def prepare_return() -> None:
    """Make `init_process_group` create an unconnected group, in a script that was started again.

    The script may call that function before `decentral.init`, and the other ranks would never answer the call.
    """

    def init(*_: Any, **__: Any) -> None:
        _init_unconnected(int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]))

    replace_function("init_process_group", dist.init_process_group, init)


def _lend_store(job_store: Any, port: int) -> None:
    """Make each later `init_process_group` that would meet at `port` use the job's store, also after the job's end."""
    original = dist.init_process_group

    def init(
        backend: str | None = None,
        init_method: str | None = None,
        timeout: Any = None,
        world_size: int = -1,
        rank: int = -1,
        store: Any = None,
        *arguments: Any,
        **options: Any,
    ) -> None:
        url = urlsplit(init_method or "env://")
        wanted_port = os.environ.get("MASTER_PORT") if url.scheme == "env" else str(url.port)
        if store is None and wanted_port == str(port):
            given = {"rank": os.environ.get("RANK"), "world_size": os.environ.get("WORLD_SIZE")}
            given |= parse_qsl(url.query)
            rank = int(given["rank"] or -1) if rank == -1 else rank
            world_size = int(given["world_size"] or -1) if world_size == -1 else world_size
            store = add_prefix(job_store, f"script's group/{job_store.add(f'groups of/{rank}', 1)}")
            init_method = None
        original(backend, init_method, timeout, world_size, rank, store, *arguments, **options)

    replace_function("init_process_group", original, init)


def _init_unconnected(rank: int, size: int, store: Any = None) -> None:
    if not hasattr(dist.Backend, UNCONNECTED.upper()):
        dist.Backend.register_backend(UNCONNECTED, _UnconnectedGroup, devices=["cpu", "cuda"])
    _KEPT_STORES.append(store)
    _INIT(UNCONNECTED, store=store or dist.HashStore(), rank=rank, world_size=size)  # type: ignore[attr-defined]


class _UnconnectedGroup(dist.ProcessGroup):
    """A process group with a rank and a size, whose operations raise BrokenCollectiveError."""

    def __init__(self, store: Any, rank: int, size: int, timeout: Any) -> None:  # noqa: ARG002
        super().__init__(rank, size)  # type: ignore[call-arg]
        if dist.is_initialized():
            self._refuse("new_group")
        for name in list_operations():
            setattr(self, name, partial(self._refuse, name))

    def _refuse(self, name: str, *_: Any, **__: Any) -> None:
        raise BrokenCollectiveError.of_call(name_running_call(name), f"node {self.rank()} was restarted")


class DefaultGroup:
    """Creates the default process group of all ranks of a job, unless the script has done so.

    Until it is closed, its method `init` stands in for torch's `init_process_group`.

    Args:
        world: the world of this rank and its counterparts, the ranks of the same index in the other nodes.
    """

    def __init__(self, world: World) -> None:
        self._node_store = None if world.node_groups is None else world.node_groups.store
        node_ranks = world.node_ranks
        world = world.job
        self._world = world
        self._implicit_group: Any = None  # the group that this object has created, until the script asks for a group
        launched = detect_launcher() if world.size > 1 else None
        if launched is not None and (port := find_shared_port(launched, world.transport)) is not None:
            _lend_store(world.store, port)
        self._original_init: Callable[..., None] = dist.init_process_group
        self._guard: CollectiveGuard | None = None
        if world.transport.survive and world.size > 1:
            from decentral.runtime.survival import guarded_collectives

            self._guard = guarded_collectives.CollectiveGuard(world, node_ranks)
        if self._node_store is not None and dist.is_initialized() and dist.get_backend() == UNCONNECTED:
            dist.destroy_process_group()  # the script has made it before there was a node
            _init_unconnected(world.rank, world.size, self._node_store)
        if not dist.is_initialized():
            # Pairs connect when a script's collective first needs them, since hosts may reach only their neighbors.
            with use_environment({} if world.connects_all_pairs else {"TORCH_GLOO_LAZY_INIT": "1"}):
                self.init(choose_backends())
            self._implicit_group = dist.group.WORLD
        replace_function("init_process_group", self._original_init, self.init)
        if self._guard is not None:
            replace_function("new_group", _NEW_GROUP, self._new_group)

    def init(
        self,
        backend: str | None = None,
        init_method: str | None = None,
        timeout: Any = None,
        world_size: int = -1,
        rank: int = -1,
        store: Any = None,
        **options: Any,
    ) -> None:
        """Create the script's default group, as torch's `init_process_group` does, in place of the implicit group.

        The group has the ranks of this job. torch finds these by itself only if the launcher sets the variables
        that torch reads.
        """
        if world_size not in (-1, self._world.size):
            raise ConfigError(
                f"found init_process_group with {world_size} ranks, after decentral.init() found {self._world.size}; "
                "call init_process_group first, or start the script with torchrun"
            )
        if self._implicit_group is not None:
            _KEPT_STORES[:] = [self._world.store, self._world.keeper]
        if self._guard is not None:
            self._init_guarded(self._guard)
            return
        self._destroy_implicit_group()
        if store is None and init_method in (None, "env://"):
            init_method = None
            rank = self._world.rank
            world_size = self._world.size
            store = self._open_new_store()
            if timeout is None and (timeout_s := self._world.transport.timeout_s) != PATIENCE_S:
                timeout = timedelta(seconds=timeout_s)
                # The timeout also bounds the time to connect, for which ranks have `connect_timeout_s`.
                self._world.meet(f"before default group/{self._count_groups(0)}", call="init_process_group")
        with self._world.gloo_interface():
            self._original_init(
                bind_backend(backend, self._world),
                init_method=init_method,
                timeout=timeout,
                world_size=world_size,
                rank=rank,
                store=store,
                **options,
            )

    def _open_new_store(self) -> Any:
        """Return a store under a prefix that no earlier default group has used."""
        return self._world.open_store(f"default group/{self._count_groups(1) - 1}")

    def _count_groups(self, new: int) -> int:
        """Count this rank's default groups in the store, which under a launcher keeps the keys of earlier sessions."""
        return int(self._world.store.add(f"default groups of/{self._world.rank}", new))

    def _init_guarded(self, guard: "CollectiveGuard") -> None:
        """Hand the implicit group to the script, or create a group: over gloo, since NCCL's waits cannot be ended."""
        world = self._world
        call = "init_process_group"
        if self._implicit_group is not None and dist.group.WORLD is self._implicit_group:
            self._implicit_group = None  # the script's from now on
        elif world.returns:
            _init_unconnected(world.rank, world.size, self._node_store)
        else:
            guard.check(call, range(world.size))
            store = self._open_new_store().clone()
            with world.gloo_interface():
                init = partial(_INIT, bind_backend("gloo", world), store=store, rank=world.rank, world_size=world.size)
                guard.watch(call, range(world.size), init)

    def _new_group(self, ranks: Any = None, *arguments: Any, **options: Any) -> Any:
        """Stand in for torch's `new_group`, and raise BrokenCollectiveError in place of waiting for a lost rank."""
        assert self._guard is not None
        members = range(self._world.size) if ranks is None else ranks
        if self._guard.is_within_node(members):
            return _NEW_GROUP(ranks, *arguments, **options)
        self._guard.check("new_group", members)
        with self._world.gloo_interface():
            return self._guard.watch("new_group", members, partial(_NEW_GROUP, ranks, *arguments, **options))

    def close(self) -> None:
        """Destroy the implicit group, if it is still the default, and restore torch's functions."""
        replace_function("init_process_group", self.init, self._original_init)
        if self._guard is not None:
            replace_function("new_group", self._new_group, _NEW_GROUP)
            self._guard.close()
        self._destroy_implicit_group()
        if self._world.keeper is not None and not dist.is_initialized():  # so that the port is free for a new group
            self._world.keeper.end()

    def _destroy_implicit_group(self) -> None:
        if self._implicit_group is not None and dist.group.WORLD is self._implicit_group:
            dist.destroy_process_group()
        self._implicit_group = None
