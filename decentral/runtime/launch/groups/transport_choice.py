"""Whether a rank may use NCCL and MPI, given its device, its launcher and the experiment's transport."""

from pathlib import Path

import torch

from decentral.config import Transport
from decentral.config.networks import LinkTable
from decentral.errors import ConfigError, MissingEnvironmentError
from decentral.runtime.launch.launchers.detection import LaunchedRank
from decentral.runtime.launch.launchers.mpi_library import select_mpi_library
from decentral.runtime.transport.media import nccl
from decentral.runtime.transport.media.mpi_context import MPIContext, select_interfaces
from decentral.runtime.transport.media.process_group_links import Backend
from decentral.topology.network_graph import read_links


def check_surviving_transport(transport: Transport) -> None:
    """Raise ConfigError if a run is to survive failures over links that cannot be made anew."""
    if transport.survive and transport.name in ("mpi", "nccl"):
        raise ConfigError(
            f"`survive` does not support {transport.name}, which stops at the first failure; use auto, tcp or "
            "shared-memory",
            (*transport.path, "survive"),
        )


def choose_backend(transport: Transport, device: torch.device) -> Backend | None:
    """Return the NCCL backend if the ranks compute on GPUs and may use it, else None."""
    check_transport_device(transport, device)
    if transport.name in ("auto", "nccl") and not transport.survive and nccl.is_available(device):
        return nccl.build_backend(device)
    return None


def check_transport_device(transport: Transport, device: torch.device) -> None:
    """Check that the ranks' device supports the transport.

    Raises:
        ConfigError: NCCL is required on the CPU, or with `survive`.
        MissingEnvironmentError: NCCL is required, and this torch has none.
    """
    check_surviving_transport(transport)
    if transport.name == "nccl" and device.type == "cpu":
        raise ConfigError(
            "transport: nccl moves GPU memory, but this rank computes on the CPU; set device: cuda, or use auto",
            (*transport.path, "name"),
        )
    if transport.name == "nccl" and not nccl.is_available(device):
        raise MissingEnvironmentError(f"transport: nccl, but torch {torch.__version__} has no NCCL; use auto")


def init_mpi(launched: LaunchedRank, transport: Transport) -> MPIContext | None:
    """Initialize MPI if the launcher supports it and the run needs it or may use it; else return None.

    Raises:
        MissingEnvironmentError: MPI is needed and not available.
    """
    needed = transport.name == "mpi" or (launched.mpi and launched.master is None)
    is_useful = launched.mpi and transport.name == "auto" and not transport.survive
    if not needed and not is_useful:
        return None
    try:
        if not launched.mpi:
            raise MissingEnvironmentError(
                f"transport: mpi, but {launched.launcher} started this rank; start it with mpirun, or use auto"
            )
        select_mpi_library()
        select_interfaces(transport.interface)
        return MPIContext(launched.rank, launched.size)
    except MissingEnvironmentError:
        if needed:
            raise
        return None


def read_emulated_links(
    transport: Transport, nodes: int, folder: Path, device: torch.device, one_machine: bool = True
) -> LinkTable | None:
    """Return the links of `transport.emulate`; None without it.

    Raises:
        ConfigError: the links are invalid, or this job cannot be paced.
    """
    if transport.emulate is None:
        return None
    at = (*transport.path, "emulate")
    if transport.name not in ("auto", "gloo"):
        raise ConfigError(
            f"found transport: {transport.name}, but emulated links choose their own; omit the transport's name", at
        )
    if not one_machine:
        raise ConfigError("found several hosts, but emulated links need the clock of one machine; remove `emulate`", at)
    check_emulated_device(transport, device)
    return read_links(transport.emulate, nodes, folder)


def check_emulated_device(transport: Transport, device: torch.device) -> None:
    """Raise ConfigError if links are emulated and the model is on a GPU, where DDP would not be paced."""
    if transport.emulate is not None and device.type != "cpu":
        raise ConfigError(
            f"found a model on {device.type}, but links are emulated only for models on the CPU; remove `emulate`",
            (*transport.path, "emulate"),
        )
