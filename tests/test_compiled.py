"""numba's cache on disk never serves machine code of earlier source."""

import subprocess
import sys
from pathlib import Path

import pytest

CALLER = """
from decentral.compiled import jit
from outer.inner.callee import give

@jit
def call():
    return give()
"""
CALLEE = """
from decentral.compiled import subroutine

@subroutine
def give():
    return %d
"""


@pytest.mark.long
@pytest.mark.processes
def test_a_loop_follows_a_change_of_its_callee_in_another_file(tmp_path: Path) -> None:
    package = tmp_path / "outer" / "inner"
    package.mkdir(parents=True)
    (package / "caller.py").write_text(CALLER)
    command = [sys.executable, "-c", "from outer.inner.caller import call; print(call())"]
    for number in (1, 22):
        (package / "callee.py").write_text(CALLEE % number)
        assert subprocess.check_output(command, cwd=tmp_path, text=True) == f"{number}\n"
        assert any(package.rglob("caller.*.nbi")), "the cache is in use"
