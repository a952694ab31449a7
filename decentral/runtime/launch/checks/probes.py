"""Probes for `decentral doctor`, each run in its own process: `python -m decentral.runtime.launch.checks.probes torch`.

A broken library may hang or crash its process, so the caller waits for a limited time and reads one line of JSON.
"""

import ctypes
import json
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from time import perf_counter
from typing import Any

from decentral.runtime.launch.launchers.mpi_library import select_mpi_library

Facts = dict[str, Any]


def torch_probe() -> Facts:
    """Return torch's version, its GPUs, and the versions of its CUDA, of the driver's, and of NCCL."""
    import torch

    cuda = torch.cuda.is_available()
    nccl: Any = torch.cuda.nccl
    return {
        "version": torch.__version__,
        "cuda": torch.version.cuda,
        "driver": _read_driver_version() if cuda and torch.version.cuda else None,
        "gpus": [torch.cuda.get_device_name(index) for index in range(torch.cuda.device_count())] if cuda else [],
        "nccl": ".".join(map(str, nccl.version())) if torch.distributed.is_nccl_available() else None,
    }


def _read_driver_version() -> str:
    """Return the newest version of CUDA that the GPUs' driver supports."""
    version = ctypes.c_int()
    ctypes.CDLL("libcuda.so.1").cuDriverGetVersion(ctypes.byref(version))
    return f"{version.value // 1000}.{version.value % 1000 // 10}"


def triton_probe() -> Facts:
    """Compile and run a kernel of Triton on the first GPU; return what keeps it from running, or None."""
    import torch

    from decentral.primitives.dispatch import find_triton_obstacle

    return {"obstacle": find_triton_obstacle(torch.device("cuda", 0))}


def gloo_probe() -> Facts:
    """Sum a vector over two ranks, with a gloo group on loopback made as in a run. Two threads play the ranks."""
    import torch
    from torch.distributed import HashStore  # type: ignore[attr-defined]

    from decentral.runtime.transport.media.gloo import create_gloo_device, create_gloo_group

    store = HashStore()
    device = create_gloo_device(None, one_machine=True)

    def sum_as_rank(number: int) -> float:
        x = torch.full((1000,), float(number + 1), device="cpu")
        create_gloo_group(store, number, 2, device, 20.0).allreduce([x]).wait()
        return float(x.sum())

    with ThreadPoolExecutor(2) as pool:
        sums = list(pool.map(sum_as_rank, range(2)))
    if sums != [3000.0, 3000.0]:
        raise RuntimeError(f"two ranks summed to {sums}, not to 3000 each")
    return {"ranks": 2}


def tls_probe() -> Facts:
    """Return whether gloo has TLS, and whether it is asked for."""
    from decentral.runtime.transport.media.gloo import probe_tls

    return probe_tls()


def numba_probe() -> Facts:
    """Compile and run a kernel with numba, and return the time that this takes."""
    import numba
    import numpy as np

    @numba.njit(nogil=True)  # type: ignore[untyped-decorator, unused-ignore]
    def average(x: Any, y: Any) -> Any:
        for index in range(x.size):
            x[index] = 0.5 * (x[index] + y[index])
        return x

    start = perf_counter()
    result = average(np.ones(8, np.float32), np.zeros(8, np.float32))
    if result.sum() != 4:
        raise RuntimeError(f"a compiled kernel returned {result.sum()}, not 4")
    return {"version": numba.__version__, "compile_s": perf_counter() - start}


def mpi_probe() -> Facts:
    """Return the MPI library that mpi4py loads, without initializing MPI, which only ranks may do."""
    import mpi4py

    select_mpi_library()
    mpi4py.rc.initialize = False
    mpi4py.rc.finalize = False
    from mpi4py import MPI

    vendor, numbers = MPI.get_vendor()
    return {
        "mpi4py": version("mpi4py"),
        "vendor": vendor,
        "version": ".".join(map(str, numbers)),
        "standard": ".".join(map(str, MPI.Get_version())),
        "library": MPI.Get_library_version().strip("\0\n ").splitlines()[0],
    }


def mpi_rank_probe() -> Facts:
    """Sum a number over all ranks. This probe runs in each of the ranks that mpirun starts."""
    select_mpi_library()
    from mpi4py import MPI

    world = MPI.COMM_WORLD
    return {"rank": world.Get_rank(), "size": world.Get_size(), "sum": world.allreduce(world.Get_rank() + 1)}


PROBES: dict[str, Callable[[], Facts]] = {
    "torch": torch_probe,
    "triton": triton_probe,
    "gloo": gloo_probe,
    "tls": tls_probe,
    "numba": numba_probe,
    "mpi": mpi_probe,
    "mpi-rank": mpi_rank_probe,
}

if __name__ == "__main__":
    sys.stdout.write(json.dumps(PROBES[sys.argv[1]]()) + "\n")
