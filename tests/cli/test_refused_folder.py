"""A command that is refused leaves its `--out` usable, and no file is ever deleted for that."""

import errno
import fcntl
import subprocess
import sys
from pathlib import Path

import pytest

from decentral.errors import ConfigError
from decentral.experiment.results.run_folder import create_run_folder, lock_run_folder, read_start
from tests.cli.conftest import Command
from tests.support.mpirun import command, environment

BRIEF = ("-s", "rounds=1", "-s", "diagnostics=[]")


def begin(folder: Path, *names: str) -> Path:
    """Create a run folder, and files in it."""
    create_run_folder(folder, "run")
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name)
    return folder


def test_a_folder_without_results_is_begun_anew(tmp_path: Path) -> None:
    folder = begin(tmp_path / "run", "consensus_steps.json")
    first_start = read_start(folder)

    assert create_run_folder(folder, "run") == folder

    assert read_start(folder) > first_start
    assert [*tmp_path.iterdir()] == [folder]


def test_settings_and_logs_without_results_are_moved_aside(tmp_path: Path) -> None:
    names = ["config.json", "plan.yaml", "00-script/0/output.log"]
    folder = begin(tmp_path / "run", *names)

    create_run_folder(folder, "run")

    assert [path.name for path in folder.iterdir()] == ["started.json"]
    assert [(tmp_path / "run.attempt-1" / name).read_text() for name in names] == names


@pytest.mark.parametrize("name", ["notes.txt", "01-notes.txt", "metrics.jsonl", "00-dsgd/seed-0/metrics.jsonl"])
def test_results_and_files_of_the_user_keep_a_folder_taken(tmp_path: Path, name: str) -> None:
    folder = begin(tmp_path / "run", name)
    with pytest.raises(ConfigError, match="exists and is not empty"):
        create_run_folder(folder, "run")
    assert (folder / name).read_text() == name


def test_the_folder_of_a_command_that_may_still_prepare_is_taken(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = begin(tmp_path / "run")
    start = read_start(folder)
    with lock_run_folder(folder), pytest.raises(ConfigError, match="another command is running in"):
        create_run_folder(folder, "run")

    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(fcntl, "flock", refuse)
    with pytest.raises(ConfigError, match="exists and is not empty"):
        create_run_folder(folder, "run")
    assert read_start(folder) == start


@pytest.mark.parametrize(
    "words",
    [
        *(f"{verb} small.yaml -s algorithm=relay-sgd" for verb in ("train", "simulate", "speedup", "chaos")),
        *(f"bench {verb} small.yaml -s algorithm=relay-sgd" for verb in ("step", "memory")),
        "speedup small.yaml --simulated -s algorithm=relay-sgd",
        "compare ./no-such-program",
    ],
)
@pytest.mark.long_except(
    "train small.yaml -s algorithm=relay-sgd",
    "speedup small.yaml --simulated -s algorithm=relay-sgd",
    "compare ./no-such-program",
)
def test_a_command_is_refused_alone(decentral: Command, small: Path, words: str) -> None:
    refused = decentral(*words.split(), "--out", "run")
    assert refused.code == 2
    assert "--out" not in refused.err
    assert decentral("simulate", small.name, *BRIEF, "--out", "run").code == 0


TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]


@pytest.mark.processes
@pytest.mark.long_except("speedup-mpirun")
@pytest.mark.parametrize(
    ("words", "launcher"),
    [
        pytest.param("speedup", command(2), id="speedup-mpirun"),
        pytest.param("speedup --tune -s tune.lr=[0.1,0.2]", TORCHRUN, id="tune-torchrun"),
        pytest.param("train", TORCHRUN, id="train-torchrun"),
        pytest.param("train -s transport.survive=true", command(2), id="survive-mpirun"),
    ],
)
def test_a_command_is_refused_under_a_launcher(
    decentral: Command, small: Path, launcher: list[str], words: str
) -> None:
    """If rank 0 began the folder before the ranks refuse the file, the corrected command would be refused too."""
    walk = "algorithm=mcgd" if words.startswith("train") else "compare=[{algorithm: mcgd}]"
    arguments = words.split()
    arguments += [small.name, "-s", "nodes=2", "-s", walk, "--out", "run"]
    refused = subprocess.run(
        [*launcher, "-m", "decentral", *arguments], env=environment(), capture_output=True, text=True, timeout=110
    )

    assert refused.returncode != 0
    assert "mcgd takes the local step itself" in refused.stderr
    corrected = decentral("simulate", small.name, *BRIEF, "--out", "run")
    assert corrected.code == 0, corrected.err
