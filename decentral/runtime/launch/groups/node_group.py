"""Builds torch's process groups and device meshes of one node's ranks; these never wait for another node."""

from collections.abc import Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from decentral.errors import ConfigError
from decentral.runtime.launch.groups.address_backend import bind_backend, choose_backends
from decentral.runtime.launch.process_settings import use_environment
from decentral.runtime.launch.world import World
from decentral.runtime.transport.deadlines import PATIENCE_S
from decentral.runtime.transport.media.gloo import INTERFACE_VARIABLE, loopback_interface

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh


class NodeProcessGroups:
    """The process groups within one node. Each group is built on first use, by its members alone.

    The session of a user's training loop owns this object, and uses it for `decentral.node_mesh` and to average the
    gradients of a node's ranks. `World.node_groups` is another object, which builds this library's own groups.

    Args:
        world: the world of this rank and its counterparts, the ranks of the same index in the other nodes.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._groups: dict[tuple[int, ...], Any] = {}

    def ensure_group(self, ranks: Sequence[int]) -> Any:
        """Return the process group of some of this node's ranks, given by their numbers in the job.

        All of these ranks call this together, because the group is built if it is new or torch has destroyed it.
        """
        members = tuple(ranks)
        if members not in self._groups or not _exists(self._groups[members]):
            self._groups[members] = self._build_group(members)
        return self._groups[members]

    def _build_group(self, ranks: tuple[int, ...]) -> Any:
        world = self._world
        backend = choose_backends()
        # The node's collectives wait behind its links, which have deadlines of their own that grow with the bytes.
        timeout = timedelta(seconds=world.transport.timeout_s + PATIENCE_S)
        # A node with one rank, or with all its ranks on one host, uses the loopback interface even if the job has
        # several hosts. Otherwise gloo listens at the address of this rank's links.
        loopback = loopback_interface() if world.node_groups is None or world.node_groups.one_machine else None
        with use_environment({INTERFACE_VARIABLE: loopback}) if loopback else world.gloo_interface():
            bound = backend if loopback else bind_backend(backend, world)
            return dist.new_group(list(ranks), timeout, bound, use_local_synchronization=True)

    def build_mesh(self, device_type: str | None, replicas: int) -> "DeviceMesh":
        """See `decentral.node_mesh`."""
        from torch.distributed.device_mesh import DeviceMesh

        ranks = self._world.node_ranks
        if not isinstance(replicas, int) or replicas < 1 or len(ranks) % replicas:
            raise ConfigError(f"found replicas={replicas!r}; required: a divisor of the node's {len(ranks)} ranks")
        if device_type is None:
            accelerator = torch.accelerator.current_accelerator(check_available=True)
            device_type = "cpu" if accelerator is None else accelerator.type
        if replicas == 1:
            return DeviceMesh.from_group(self.ensure_group(ranks), device_type, mesh_dim_names=("shard",))
        grid = torch.tensor(ranks, device="cpu").view(replicas, -1)
        row, column = divmod(self._world.ranks.index, grid.shape[1])
        groups = [self.ensure_group(members.tolist()) for members in (grid[:, column], grid[row])]
        return DeviceMesh.from_group(groups, device_type, grid, mesh_dim_names=("replicate", "shard"))


def _exists(group: Any) -> bool:
    """Return whether torch still knows a group; a script that makes another default group destroys all groups."""
    try:
        dist.get_backend(group)
    except ValueError:
        return False
    return True
