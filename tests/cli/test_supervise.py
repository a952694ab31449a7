"""`decentral supervise` with ranks that need no torch: its arguments, its lines and its exit codes."""

from pathlib import Path

import pytest

from decentral.runtime.launch.supervision import independent_ranks
from tests.cli.conftest import Command
from tests.cli.signal_handlers import restore_process as restore_process

pytestmark = pytest.mark.timeout(60)
RECORD = """\
import os, sys
with open(f"rank-{os.environ['RANK']}", "w") as file:
    print(os.environ["WORLD_SIZE"], *sys.argv[1:], file=file)
"""


@pytest.fixture(autouse=True)
def _frequent_looks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Notice the end of a rank soon: these take far less than the time between two looks."""
    monkeypatch.setattr(independent_ranks, "LOOK_EVERY_S", 0.005)


@pytest.mark.parametrize("script", [["record.py"], ["-m", "record"], ["--", "./record.sh"]])
@pytest.mark.processes
@pytest.mark.unforked
def test_ranks_get_their_arguments_untouched(decentral: Command, script: list[str]) -> None:
    Path("record.py").write_text(RECORD)
    Path("record.sh").write_text('#!/bin/sh\necho $WORLD_SIZE "$@" > rank-$RANK\n')
    Path("record.sh").chmod(0o755)
    arguments = ["--nproc", "7", "-m", "--help", "--", "--json"]
    done = decentral("supervise", "--nproc", "2", *script, *arguments)
    assert (done.code, done.err) == (0, "")
    size, *received = Path("rank-0").read_text().split()
    assert (size, received) == ("2", arguments)
    assert Path("rank-1").read_text() == Path("rank-0").read_text()


@pytest.mark.parametrize(
    ("end", "code", "line"),
    [
        ("exit 7", 7, "node 1 exited with code 7; the others were stopped"),
        ("kill -9 $$", 4, "node 1 was terminated by SIGKILL after"),
        ("exit 137", 4, "node 1 was terminated by SIGKILL after"),
        ("kill -TERM $PPID", 143, "terminated by SIGTERM"),
        ("kill -INT $PPID", 130, "terminated by SIGINT"),
    ],
)
def test_a_job_ends_with_one_line(decentral: Command, end: str, code: int, line: str) -> None:
    script = f"[ $RANK = 1 ] && {end}; exec sleep 100"
    done = decentral("supervise", "--nproc", "2", "--restarts", "0", "--", "sh", "-c", script)
    assert done.code == code
    assert done.line.startswith(line)


@pytest.mark.parametrize(
    ("arguments", "code", "line"),
    [
        ("missing.py", 2, "found no Python file or executable program missing.py"),
        ("ring.yaml", 2, "ring.yaml is an experiment; run `decentral train ring.yaml"),
        ("-- torchrun train.py", 2, "found the launcher torchrun as the command of one rank"),
        ("--connect-timeout 0 true", 2, "`--connect-timeout`: "),
        ("--interface none7 true", 3, "no network interface 'none7'"),
    ],
)
def test_bad_input_starts_nothing(decentral: Command, arguments: str, code: int, line: str) -> None:
    done = decentral("supervise", "--nproc", "2", *arguments.split())
    assert done.code == code
    assert done.line.startswith(line)


def test_a_launcher_decides_the_number_of_ranks(decentral: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OMPI_COMM_WORLD_RANK", "0")
    monkeypatch.setenv("OMPI_COMM_WORLD_SIZE", "3")
    done = decentral("supervise", "--nproc", "2", "true")
    assert done.code == 2
    assert done.line.startswith("found `--nproc 2`, but Open MPI started 3 ranks")
