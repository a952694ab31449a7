"""Choose and build the process groups of one run: over NCCL, MPI, shared memory or gloo."""

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import torch
from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]

from decentral.config import Transport
from decentral.runtime.transport.authentication import authenticate_group
from decentral.runtime.transport.connect import CPU_MEMORY, describe_memory, separate_hosts_error
from decentral.runtime.transport.groups.collectives import GlooGroup, ProcessGroup, SelectedGroup, WorldGroup
from decentral.runtime.transport.groups.shared_memory_group import (
    SeparateHostsError,
    SharedMemoryGroup,
    connect_host_group,
)
from decentral.runtime.transport.media import nccl
from decentral.runtime.transport.media.gloo import create_gloo_group
from decentral.runtime.transport.media.mpi import MPIGroup
from decentral.runtime.transport.media.mpi_context import MPIContext
from decentral.runtime.transport.media.process_group_links import Backend, StreamGroup

if TYPE_CHECKING:
    from decentral.runtime.emulation.paced_links import Pacer


@dataclass(frozen=True)
class GroupBuilder:
    """Builds this rank's end of process groups. All members of a group call the same method together.

    The attributes are those of the rank's `World`; after `for_run`, the store holds the keys of one run alone.
    `device` is the gloo device to listen on, and `compute_device` the device of the model. An argument `among` lists
    the members of a group.
    """

    rank: int
    size: int
    store: Store
    device: Any
    transport: Transport
    one_machine: bool
    mpi_context: MPIContext | None
    backend: Backend | None
    compute_device: torch.device
    pacer: "Pacer | None"

    def for_run(self, epoch: int, device: torch.device) -> "GroupBuilder":
        """Return the builder for the run with the number `epoch`, whose model is on `device`."""
        return replace(self, store=PrefixStore(f"run/{epoch}", self.store), compute_device=device)

    def build_group(self, world_group: WorldGroup, among: tuple[int, ...]) -> ProcessGroup:
        """Build the process group of some nodes, for their collectives."""
        store = self._select_store("circle", among)
        patience_s = self.transport.connect_timeout_s
        position = among.index(self.rank)
        if (backend := self._agree_on_backend(among)) is not None:
            return StreamGroup(backend, lambda: backend.make_group(store, position, len(among), patience_s))
        if len(among) == self.size:
            return world_group
        if self.mpi_context is not None and self.transport.name == "mpi":
            return MPIGroup(self.mpi_context, among)
        return self._build_host_group(store, among)

    def choose_ddp_backend(self) -> str:
        """Return the backend for DDP: NCCL, the usual choice, if every rank has its own GPU; else gloo."""
        backend = self._agree_on_backend(tuple(range(self.size)))
        return "nccl" if backend is not None and backend.name == nccl.NAME else "gloo"

    def build_gradient_group(self) -> ProcessGroup | None:
        """Build a group of all ranks for DDP's gradients; return None if DDP's own group is to average them.

        Raises:
            BrokenLinkError: a rank did not take part in time.
        """
        if self.compute_device.type != "cpu":
            return None
        group = self._build_host_group(PrefixStore("gradients", self.store), tuple(range(self.size)))
        group = group.select() if isinstance(group, SelectedGroup) else group
        if isinstance(group, GlooGroup):  # not connected: the first rank to drop it would fail those that still connect
            return None
        group.connect()
        return group

    def build_host_group(self, among: tuple[int, ...]) -> WorldGroup:
        """Build a group of some ranks for CPU memory, which connects when it is first used."""
        return self._build_host_group(self._select_store("host", among), among)

    def build_device_group(self, among: tuple[int, ...], device: torch.device) -> Any:
        """Build torch's NCCL backend of some ranks, on the computation's stream; None unless each has its own GPU."""
        if device.type == "cpu" and self.backend is None:
            return None
        store = self._select_store(device.type, among)
        local = nccl.build_backend(device) if nccl.is_available(device) else self.backend
        backend = replace(self, store=store, backend=local)._agree_on_backend(among)
        if backend is None:
            return None
        return backend.make_group(store, among.index(self.rank), len(among), self.transport.connect_timeout_s)

    def _select_store(self, purpose: str, among: tuple[int, ...]) -> Store:
        return PrefixStore(f"{purpose}/{'-'.join(map(str, among))}", self.store)

    def _agree_on_backend(self, among: tuple[int, ...]) -> Backend | None:
        """Return this node's backend if each of these ranks computes on a GPU of its own, as NCCL requires, else None.

        All of these ranks call this function, those on the CPU too.
        """
        store = PrefixStore("memory", self.store)
        backend = self.backend
        store.set(str(self.rank), describe_memory(backend, self.rank))
        if backend is None:
            return None
        memories = {store.get(str(rank)).decode() for rank in among}
        return backend if len(memories) == len(among) and CPU_MEMORY not in memories else None

    def build_world_group(self) -> WorldGroup:
        """Build the process group of all ranks."""
        if self.mpi_context is not None and self.transport.name == "mpi":
            return MPIGroup(self.mpi_context)
        return self._build_host_group(PrefixStore("all", self.store), tuple(range(self.size)))

    def _build_host_group(self, store: Store, among: tuple[int, ...]) -> WorldGroup:
        """Build the process group of some nodes for CPU memory, which is as slow as the emulated network, if any."""
        group = self._build_unpaced_group(store, among)
        if self.pacer is None:
            return group
        from decentral.runtime.emulation.paced_groups import PacedGroup

        return PacedGroup(group, among, self.pacer)

    def _build_unpaced_group(self, store: Store, among: tuple[int, ...]) -> WorldGroup:
        """Build the process group of some nodes: over shared memory if they are on one host, else over gloo."""
        position = among.index(self.rank)
        patience_s = self.transport.connect_timeout_s

        def connect() -> Any:
            return authenticate_group(create_gloo_group(store, position, len(among), self.device, patience_s), store)

        gloo = GlooGroup(connect, len(among))
        # With more ranks than cores, gloo takes longer for a small all-reduce than an emulated network would.
        if self.pacer is None and self.transport.name not in ("auto", "shared-memory"):
            return gloo

        def select() -> WorldGroup:
            try:
                return connect_host_group(store, position, len(among), patience_s)
            except SeparateHostsError as error:
                if self.transport.name == "shared-memory":
                    raise separate_hosts_error(*(among[rank] for rank in error.ranks)) from error
                return gloo

        return SelectedGroup(select, SharedMemoryGroup.name if self.one_machine else gloo.name)
