"""What a new user tries first: the version, a file without a graph, and a mistake under a launcher."""

import subprocess
import sys
from pathlib import Path

import pytest

from decentral import __version__
from tests.cli.conftest import Command
from tests.support.mpirun import command, environment

NO_GRAPH = "{nodes: 2, rounds: 2, data: digits, model: linear, algorithm: allreduce}"


def test_the_version_is_printed(decentral: Command) -> None:
    done = decentral("--version")
    assert (done.code, done.out) == (0, f"decentral {__version__}\n")


def test_only_a_method_with_a_graph_needs_a_topology(decentral: Command, tmp_path: Path) -> None:
    (tmp_path / "plain.yaml").write_text(NO_GRAPH)
    done = decentral("simulate", "plain.yaml", "-s", "compare=[{algorithm: dsgd, topology: ring}]")
    assert done.code == 0, done.err
    assert "topology" not in done.err
    for setting in ("algorithm=dsgd", "compare=[{algorithm: dsgd}]"):
        refused = decentral("simulate", "plain.yaml", "-s", setting)
        assert refused.code == 2
        assert "topology: missing" in refused.line


@pytest.mark.parametrize("launcher", ["mpirun", "torchrun"])
def test_ranks_leave_out_only_an_error_that_their_job_has_printed(
    launcher: str, decentral: Command, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(job: str, rank: int, file: str) -> int:
        (folder := tmp_path / job / str(rank)).mkdir(parents=True)
        variables = {"OMPI_FILE_LOCATION": folder, "OMPI_COMM_WORLD_RANK": rank, "OMPI_COMM_WORLD_SIZE": 3}
        if launcher == "torchrun":
            variables = {"TORCHELASTIC_RUN_ID": "none", "TORCHELASTIC_ERROR_FILE": folder / "error.json", "RANK": rank}
        for name, value in variables.items():
            monkeypatch.setenv(name, str(value))
        done = decentral("check", file)
        assert done.code == 2
        return done.err.count(file)

    assert [fail("first", 1, "a.yaml"), fail("first", 0, "a.yaml"), fail("first", 2, "b.yaml")] == [1, 0, 1]
    assert fail("second", 0, "a.yaml") == 1


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("launcher", ["mpirun", "torchrun"])
def test_a_real_launcher_shows_a_mistake_once(launcher: str, tmp_path: Path) -> None:
    (tmp_path / "plain.yaml").write_text(NO_GRAPH)
    train = ("-m", "decentral", "train", "plain.yaml", "-s", "nodez=3")
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=3", *train]
    words = command(3, *train) if launcher == "mpirun" else torchrun
    done = subprocess.run(words, cwd=tmp_path, env=environment(), capture_output=True, text=True, timeout=200)
    assert done.stderr.count("unknown key") == 1, done.stderr
    assert done.returncode == 2 if launcher == "mpirun" else "exitcode: 2" in done.stderr
