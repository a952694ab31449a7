"""numba still cannot load with a `print` that is a local function, and can after the patch."""

import subprocess
import sys

import pytest

PROGRAM = """
import builtins, sys
from decentral.patches.replaced_print import load_numba_despite_print

replacement = builtins.print = lambda *_: None
if sys.argv[1] == "True":
    load_numba_despite_print()
import numba
assert numba.njit(lambda x: x + 1)(1) == 2
assert print is replacement
"""


@pytest.mark.long
@pytest.mark.parametrize("is_patched", [False, True])
def test_numba_needs_the_patch(is_patched: bool) -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM, str(is_patched)], capture_output=True, text=True)
    assert (done.returncode == 0) == is_patched, done.stderr
