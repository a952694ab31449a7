"""A rank's memory stays flat, also with `survive`."""

import subprocess
import sys

import pytest

from tests.docs.pages import ROOT

pytestmark = [pytest.mark.long, pytest.mark.processes]
ROUNDS = 20_000
PROGRAM = f"""\
from functools import partial
from launch.benchmarks.scale import measure_memory, run_ranks

for sizes in run_ranks(2, partial(measure_memory, rounds={ROUNDS}), survive=True):
    print(sizes["{ROUNDS}"] - sizes["{ROUNDS // 2}"])
"""


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_rank_that_survives_does_not_grow() -> None:
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=ROOT, text=True)
    first, second = map(float, printed.split())
    assert max(first, second) * 1e6 / (ROUNDS // 2) < 40  # bytes a round
