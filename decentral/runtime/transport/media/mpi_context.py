"""MPI context of one process, through mpi4py, for ranks that mpirun or a similar launcher has started.

Open MPI moves a message only during calls to it, so a thread makes such calls while a node computes during a posted
exchange (measured: without the thread no communication is hidden, with it most is). Waits poll and sleep, since a rank
that spins would take the core on which another one computes.
"""

import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, cached_property
from threading import Condition, Thread
from time import monotonic, sleep
from typing import Any

from torch import Tensor

from decentral.config.missing_packages import USE_LAUNCHERS_MPI
from decentral.errors import MissingEnvironmentError
from decentral.runtime.transport.links import CLOSED, NO_ANSWER, BrokenLinkError
from decentral.runtime.transport.media.interfaces import list_local_bridges
from decentral.runtime.transport.media.mpi_windows import HostGroup

MOST_COUNT = 1 << 30
"""The most items in one call; before version 4, MPI counts in 32 bits."""
_YIELDS = 100
"""Number of polls that only yield the core, before polls that sleep."""
_NAP_S = 5e-5
_PROGRESS_EVERY_S = 5e-4
_TEXT_BYTES = 1024
_INTERFACE_SETTINGS = ("OMPI_MCA_btl_tcp_if_include", "OMPI_MCA_btl_tcp_if_exclude")
_NEVER_USED = ("127.0.0.1/8", "sppp")
"""The interfaces that Open MPI excludes by default."""
_WITHOUT_MPI = "to run without MPI, set MASTER_ADDR and MASTER_PORT"


def load_mpi() -> Any:
    """Load mpi4py's MPI module, which initializes MPI.

    Raises:
        MissingEnvironmentError: no mpi4py, or no MPI library that it can load.
    """
    # Open MPI's UCX prints an error for each window if it has no network; these windows are in memory only.
    os.environ.setdefault("OMPI_MCA_osc", "^ucx")
    try:
        from mpi4py import MPI
    except (ImportError, RuntimeError) as error:
        is_absent = isinstance(error, ModuleNotFoundError) and error.name == "mpi4py"
        remedy = "`pip install mpi4py` uses the launcher's MPI" if is_absent else USE_LAUNCHERS_MPI
        reason = ": ".join(str(error).splitlines()[:2])[:200]
        raise MissingEnvironmentError(f"MPI cannot be loaded ({reason}); {remedy}; {_WITHOUT_MPI}") from error
    return MPI


def describe_bytes(tensor: Tensor, rows: int = 1) -> Any:
    """Return a contiguous tensor as a buffer for mpi4py.

    Args:
        rows: the number of ranks whose parts the tensor holds. A part of more than MOST_COUNT bytes is described as one
            item of a derived type.
    """
    nbytes = tensor.nbytes // rows
    if nbytes <= MOST_COUNT:
        return tensor.numpy()
    return [tensor.numpy(), 1, _build_long_type(nbytes, MOST_COUNT)]


@cache
def _build_long_type(nbytes: int, block: int) -> Any:
    starts = [*range(0, nbytes, block)]
    return load_mpi().BYTE.Create_hindexed([min(block, nbytes - start) for start in starts], starts).Commit()


def select_interfaces(interface: str | None) -> None:
    """Make Open MPI use the given interface, or else all but local bridges, unless the user has configured that.

    Open MPI takes two hosts with an equal address, such as that of docker0, for the same host, and then waits forever.
    """
    if any(name in os.environ for name in _INTERFACE_SETTINGS):
        return
    included, excluded = _INTERFACE_SETTINGS
    if interface is not None:
        os.environ[included] = interface
    elif bridges := list_local_bridges():
        os.environ[excluded] = ",".join([*_NEVER_USED, *bridges])


class MPIContext:
    """MPI context of this process: waits for requests, and keeps messages moving while the node computes.

    All ranks of the job create their contexts together.

    Args:
        rank: this rank's number in the job.
        size: the number of all ranks.
        ranks_per_node: with several, the context reaches only this rank's counterparts, and numbers them as nodes.

    Raises:
        MissingEnvironmentError: MPI cannot be loaded, or reports another rank or size than the launcher.
    """

    def __init__(self, rank: int, size: int, ranks_per_node: int = 1) -> None:
        # Open MPI takes a process that mpirun did not start for a job of its own, which leaves a file in /dev/shm.
        if "OMPI_COMM_WORLD_RANK" in os.environ and not any(name.startswith("PMIX_") for name in os.environ):
            raise MissingEnvironmentError(
                f"Open MPI's variables name rank {rank} of {size}, but mpirun did not start this process (no PMIX_ "
                "variables); start it with mpirun, or unset them"
            )
        self._mpi = load_mpi()
        world = self._mpi.COMM_WORLD
        if (world.rank, world.size) != (rank, size):
            raise MissingEnvironmentError(
                f"the launcher started rank {rank} of {size}, but MPI reports rank {world.rank} of {world.size}: "
                f"mpi4py has loaded {self._mpi.get_vendor()[0]}, a different MPI than the launcher's; "
                f"{USE_LAUNCHERS_MPI}; {_WITHOUT_MPI}"
            )
        self.largest_tag: int = world.Get_attr(self._mpi.TAG_UB)
        self._ranks_per_node = ranks_per_node
        self.comm = world.Split(rank % ranks_per_node, rank)
        self.comm.Set_errhandler(self._mpi.ERRORS_RETURN)  # a lost rank raises an exception instead of ending the job
        self.close_comm = self.comm.Dup()  # for the notices of links that close, since frames use all tags
        self._overlapping = 0  # transfers under way while the node computes; negative to end the progress thread
        self._changed = Condition()
        self._thread: Thread | None = None

    def broadcast_text(self, text: str) -> str:
        """Return rank 0's short text on all ranks."""
        buffer = bytearray(text.encode().ljust(_TEXT_BYTES, b"\0"))
        self.comm.Bcast(buffer, root=0)
        return buffer.rstrip(b"\0").decode()

    def finalize(self) -> None:
        """End MPI in this process; all ranks call this together."""
        self._mpi.Finalize()

    def abort_at_exit(self) -> None:
        """Let the end of this process end the job. MPI would otherwise wait there for ranks that wait for this one."""
        from mpi4py.run import set_abort_status

        set_abort_status(1)

    def wait(self, requests: Sequence[Any], timeout_s: float, is_dropped: Callable[[], bool] = lambda: False) -> None:
        """Wait until all requests are complete.

        Args:
            is_dropped: returns True if the other rank will never complete the requests.

        Raises:
            BrokenLinkError: another rank is gone, or the time is over.
        """
        deadline = monotonic() + timeout_s
        polls = 0
        statuses = [self._mpi.Status() for _ in requests]
        with self.translate_errors(statuses):
            while not self._mpi.Request.Testall(requests, statuses):
                if monotonic() > deadline:
                    raise BrokenLinkError(NO_ANSWER)
                polls += 1
                if polls < _YIELDS:
                    os.sched_yield()
                elif is_dropped():
                    raise BrokenLinkError(CLOSED)
                else:
                    sleep(_NAP_S)

    @contextmanager
    def translate_errors(self, statuses: Sequence[Any] = ()) -> Iterator[None]:
        """Raise MPI's errors within the context as BrokenLinkError; `statuses` hold the errors of single requests."""
        try:
            yield
        except self._mpi.Exception as error:
            gone = {self._mpi.ERR_PROC_FAILED, self._mpi.ERR_PROC_FAILED_PENDING, self._mpi.ERR_REVOKED}
            codes = error.Get_error_code(), *(status.error for status in statuses)
            classes = {self._mpi.Get_error_class(code) for code in codes}
            raise BrokenLinkError(CLOSED if classes & gone else str(error)) from error

    def create_communicator(self, ranks: Sequence[int]) -> Any:
        """Create a communicator of some ranks; only these ranks call this."""
        return self.comm.Create_group(self.comm.group.Incl(ranks))

    @cached_property
    def host_group(self) -> HostGroup:
        """The ranks of this host. The first access is a collective: all ranks must make it together."""
        return HostGroup(self._mpi, self.comm, self.create_communicator, self._ranks_per_node)

    def overlap(self, change: int) -> None:
        """Add 1 or -1 to the count of transfers that overlap with computation; a thread calls MPI while any does."""
        with self._changed:
            self._overlapping += change
            if self._overlapping and self._thread is None and self.is_thread_safe():
                self._thread = Thread(target=self._run_progress_loop, name="decentral-mpi-progress", daemon=True)
                self._thread.start()
            self._changed.notify()

    def is_thread_safe(self) -> bool:
        """Return True if MPI was built and initialized for calls from several threads at once."""
        return bool(self._mpi.Query_thread() == self._mpi.THREAD_MULTIPLE)

    def _run_progress_loop(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._overlapping != 0)
                if self._overlapping < 0:
                    return
            self.comm.Iprobe(self._mpi.ANY_SOURCE, self._mpi.ANY_TAG)
            sleep(_PROGRESS_EVERY_S)

    def close(self) -> None:
        """End the progress thread."""
        if self._thread is not None:
            with self._changed:
                self._overlapping = -sys.maxsize
                self._changed.notify()
            self._thread.join()
            self._thread = None
            self._overlapping = 0
