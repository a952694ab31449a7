"""Frames and models whose bytes do not fit in a count of 32 bits."""

import os
from pathlib import Path

import pytest

from tests.support.mpirun import mpirun

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]
PROGRAM, ROOT = ("-m", "tests.runtime.transport.large_frames"), Path(__file__).parents[3]


def test_mpi_takes_what_exceeds_its_count() -> None:
    done = mpirun(2, ROOT, *PROGRAM, "mpi", "100000", "999")
    assert done.returncode == 0, done.stderr


@pytest.mark.long
@pytest.mark.skipif(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") < 22 << 30, reason="needs 22 GiB")
@pytest.mark.parametrize("wire", ["gloo", "shared-memory", "mpi"])
def test_a_frame_and_a_model_beyond_2_gib(wire: str) -> None:
    done = mpirun(2, ROOT, *PROGRAM, wire, str(2**31 + 2**20), timeout_s=840)  # fresh memory can be slow
    assert done.returncode == 0, done.stderr
