"""Find the MPI library that belongs to the launcher, for mpi4py to load.

mpi4py looks into Python's environment first, where the extra `mpi` puts Open MPI. Under a cluster's own launcher that
library cannot reach the other ranks, or not over the cluster's fast network.
"""

import os
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from decentral.runtime.launch.launchers.detection import OPEN_MPI, PMI, Environment, detect_launcher

LIBRARY_VARIABLE = "MPI4PY_LIBMPI"
_ABI_VARIABLE = "MPI4PY_MPIABI"
_MPICH_LIBRARY = "libmpi.so.12"  # Intel MPI and MVAPICH use the same name
_OPEN_MPI_LIBRARY = "libmpi.so.40"
_LIBRARY_FOLDERS = ("lib", "lib64", "lib/release", f"lib/{os.uname().machine}-linux-gnu")
_LAUNCHER_PROGRAMS = re.compile("hydra_|mpiexec|mpirun|prte|orte")


def select_mpi_library() -> None:
    """Make mpi4py load the launcher's library, unless the user has chosen one. Call this before importing its `MPI`."""
    if os.environ.get(LIBRARY_VARIABLE) or os.environ.get(_ABI_VARIABLE):
        return
    if (library := find_mpi_library(os.environ, _list_ancestor_programs())) is not None:
        os.environ[LIBRARY_VARIABLE] = str(library)


def find_mpi_library(environment: Environment, ancestors: Iterable[Path]) -> Path | None:
    """Return the path of the MPI library that fits this process's launcher; None if it is not found.

    If no MPI launcher started the process, the library of the first mpirun on the PATH is taken.

    Args:
        ancestors: the executables of this process's parent, of its grandparent, and so on.
    """
    launched = detect_launcher(environment)
    any_library = (_MPICH_LIBRARY, _OPEN_MPI_LIBRARY)
    path_launchers = list_mpi_launchers(environment)
    module_folders = [Path(folder) for folder in environment.get("LD_LIBRARY_PATH", "").split(os.pathsep) if folder]
    if launched is None or not launched.mpi:
        return _find_file(_list_library_folders(path_launchers[:1]), any_library)
    if launched.launcher in (OPEN_MPI.launcher, PMI.launcher):
        parent_launchers = [program for program in ancestors if _LAUNCHER_PROGRAMS.match(program.name)]
        folders = [
            *_list_library_folders(parent_launchers[:1]),
            *module_folders,
            *_list_library_folders(path_launchers),
        ]
        library = _MPICH_LIBRARY if launched.launcher == PMI.launcher else _OPEN_MPI_LIBRARY
        return _find_file(folders, [library])
    # The launcher is srun, which belongs to no MPI. The library of a loaded environment module comes first.
    site_folders = [folder for folder in module_folders if not is_in_python_environment(folder)]
    if library_of_module := _find_file(site_folders, any_library):
        return library_of_module
    # Open MPI may abort without PMIx, so it is then not taken merely because its mpirun is on the PATH.
    libraries = any_library if "PMIX_RANK" in environment else (_MPICH_LIBRARY,)
    site_launchers = [program for program in path_launchers if not is_in_python_environment(program.parent)]
    return _find_file(_list_library_folders(site_launchers), libraries)


def list_mpi_launchers(environment: Environment = os.environ) -> list[Path]:
    """Return each mpirun and mpiexec on the PATH, in its order."""
    folders = dict.fromkeys(os.get_exec_path(environment))
    programs = (Path(folder, name) for folder in folders for name in ("mpirun", "mpiexec"))
    return [program for program in programs if os.access(program, os.X_OK)]


def is_in_python_environment(folder: Path) -> bool:
    """Return whether a folder is `bin` or `lib` of this Python's environment, into which pip installs."""
    return folder.resolve().parent == Path(sys.prefix).resolve()


def _list_library_folders(programs: Iterable[Path]) -> list[Path]:
    return [program.resolve().parent.parent / folder for program in programs for folder in _LIBRARY_FOLDERS]


def _find_file(folders: Iterable[Path], names: Iterable[str]) -> Path | None:
    return next((folder / name for folder in folders for name in names if os.path.isfile(folder / name)), None)


def _list_ancestor_programs() -> Iterator[Path]:
    """Yield the programs of this process's ancestors, as far as Linux shows them to this user."""
    process = os.getppid()
    with suppress(OSError):
        while process:
            yield Path(f"/proc/{process}/exe").readlink()
            status = Path(f"/proc/{process}/stat").read_bytes()
            fields = status.rpartition(b")")[2].split()  # those after the program's name; see `man proc_pid_stat`
            process = int(fields[1])  # the parent
