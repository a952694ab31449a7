"""On Windows, commands and scripts end with one line."""

import subprocess
import sys

import pytest

AS_WINDOWS = "import runpy, sys; sys.platform = 'win32'; sys.modules.update(fcntl=None, resource=None)"


@pytest.mark.processes
@pytest.mark.unforked
@pytest.mark.parametrize(
    "program",
    [
        "sys.argv[1:] = ['doctor']; runpy.run_module('decentral', run_name='__main__')",
        "from decentral.cli.main import run; run()",
        "import decentral; decentral.init()",
        "import decentral; decentral.simulate('quickstart')",
    ],
)
def test_windows_gets_one_line(program: str) -> None:
    """`import fcntl` would give a traceback there."""
    done = subprocess.run([sys.executable, "-c", f"{AS_WINDOWS}; {program}"], capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr == "decentral: found Windows; required: Linux or macOS; install decentral in WSL 2\n"
