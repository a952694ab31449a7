"""Jobs on two nodes of a real Slurm: scripts of `decentral launch`, srun, requeues, time limits and job arrays."""

import csv
import json
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import pytest

from decentral.experiment.checkpoint.store import CheckpointStore
from tests.cli.commands import write_experiment_with_workers
from tests.cli.conftest import Command
from tests.runtime.launch.launchers.slurm_fixture import slurm as slurm
from tests.runtime.launch.launchers.slurm_lab import SlurmLab, wait_until

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.unforked]

ENDLESS = ("-s", "rounds=100000000", "-s", "evaluate_every=1000", "-s", "least_gradient_s=0.04")
TRAIN = ("decentral", "train", "small.yaml", "-s", "nodes=2")
ROOT = Path(__file__).parents[4]
START_S = 120
"""Time that ranks have to import torch, on a machine that does other things too."""


def write_script(decentral: Command, launcher: str, *settings: str) -> str:
    """Write a job script for two nodes, whose run folder is `run`, and return its name."""
    done = decentral("launch", "small.yaml", "--with", launcher, "--nodes", "2", "--out", "run", *settings)
    assert done.code == 0, done.err
    return f"small.{launcher}.sh"


def read_log(folder: Path, job: str) -> str:
    log = folder / f"small-{job}.log"
    return log.read_text() if log.exists() else ""


def wait_for_log(slurm: SlurmLab, folder: Path, job: str, text: str) -> None:
    """Wait until a job's log has a text; fails if the job ends before."""

    def has_text() -> bool:
        ended = slurm.has_ended(job)
        if text in read_log(folder, job):
            return True
        assert not ended, read_log(folder, job)
        return False

    wait_until(has_text, START_S, f"the log of job {job} has {text!r}")


def list_models(run: Path) -> Sequence[str]:
    return sorted(path.name for path in (run / "models").iterdir())


MODELS = ["node-0.safetensors", "node-1.safetensors"]


def test_a_submitted_script_trains_to_the_end(slurm: SlurmLab, decentral: Command, small: Path) -> None:
    """The script with srun alone does so in the test of job arrays."""
    folder = small.parent
    job = slurm.submit(write_script(decentral, "slurm-torchrun"), cwd=folder)
    assert slurm.wait_for_end(job) == "COMPLETED", read_log(folder, job)
    assert list_models(folder / "run") == MODELS


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(("salloc", "-N2", "-n2", "srun", "-n2", *TRAIN), id="in an allocation"),
        pytest.param(("salloc", "-N2", "-n2", "srun", "-n1", *TRAIN, ":", "-n1", *TRAIN), id="heterogeneous step"),
        pytest.param(("srun", "-N1", "-n1", *TRAIN, ":", "-N1", "-n1", *TRAIN), id="heterogeneous job"),
    ],
)
def test_the_tasks_of_a_step_are_ranks_of_one_run(slurm: SlurmLab, small: Path, command: Sequence[str]) -> None:
    done = slurm.run(*command, cwd=small.parent, seconds=START_S)
    assert done.returncode == 0, done.stderr
    (run,) = (small.parent / "runs").iterdir()
    assert list_models(run) == MODELS
    assert done.stdout.count("recorded in") == 1


def test_a_requeued_job_goes_on_from_its_checkpoint_or_begins_anew(
    slurm: SlurmLab, decentral: Command, small: Path
) -> None:
    """Slurm sends SIGTERM, which is also how it warns torchrun of the time limit."""
    folder, checkpoints = small.parent, small.parent / "run" / "checkpoints"
    job = slurm.submit(write_script(decentral, "slurm-torchrun", *ENDLESS), cwd=folder)
    wait_for_log(slurm, folder, job, "round 0 ")
    assert slurm.run("scontrol", "requeue", job).returncode == 0
    wait_for_log(slurm, folder, job, "restarted: the run resumes from round ")
    assert slurm.run("scontrol", "requeuehold", job).returncode == 0
    wait_until(lambda: slurm.describe_job(job)["JobState"] == "PENDING", START_S, "the job is held")
    checkpoints.rename(folder / "lost")
    assert slurm.run("scontrol", "release", job).returncode == 0
    wait_for_log(slurm, folder, job, "restarted: there is no checkpoint, so the run starts from scratch")


def bring_time_limit_near(slurm: SlurmLab, job: str) -> None:
    """Have Slurm warn a job when it next looks at time limits, which it does every 30 s."""
    shorter = slurm.run("scontrol", "update", f"JobId={job}", "EndTime=now+120seconds")
    assert shorter.returncode == 0, shorter.stderr


def send_warning(slurm: SlurmLab, job: str) -> None:
    """Send at once the signal by which Slurm warns a job that survives failures."""
    assert slurm.run("scancel", "--batch", "--signal=USR1", job).returncode == 0


def test_the_warning_before_the_time_limit_makes_a_checkpoint_from_which_the_next_job_goes_on(
    slurm: SlurmLab, decentral: Command, small: Path
) -> None:
    folder, script = small.parent, write_script(decentral, "slurm-srun", *ENDLESS)
    job = slurm.submit("--time=30", script, cwd=folder)
    following = slurm.submit("--dependency=singleton", script, cwd=folder)
    wait_for_log(slurm, folder, job, "round 0 ")
    bring_time_limit_near(slurm, job)
    checkpoints = folder / "run" / "checkpoints"
    wait_until(lambda: any(checkpoints.glob("round-*/manifest.json")), 150, "there is a checkpoint")
    assert "DUE TO TIME LIMIT" not in read_log(folder, job)
    slurm.run("scancel", job)
    wait_for_log(slurm, folder, following, "restarted: the run resumes from round ")


@pytest.mark.timeout(900)
@pytest.mark.parametrize("launcher", ["slurm-torchrun", "slurm-srun"])
def test_a_run_with_loader_workers_reaches_its_time_limit_twice_and_ends_with_the_bits_of_a_whole_run(
    slurm: SlurmLab, decentral: Command, tmp_path: Path, launcher: str
) -> None:
    """The signal must not end the workers, and with them the ranks, before the checkpoint."""
    write_experiment_with_workers(tmp_path)
    script = write_script(decentral, launcher, *ENDLESS)
    checkpoints = CheckpointStore(tmp_path / "run")
    reached = 0
    for first_line in ("round 0 ", "the run resumes from round "):
        job = slurm.submit("--time=30", script, cwd=tmp_path)
        wait_for_log(slurm, tmp_path, job, first_line)
        bring_time_limit_near(slurm, job)
        wait_until(lambda last=reached: max(checkpoints.list_rounds(), default=0) > last, 150, "there is a checkpoint")
        slurm.run("scontrol", "update", f"JobId={job}", "EndTime=now")  # srun's ranks train on until the limit
        slurm.wait_for_end(job)
        assert "lack of memory" not in read_log(tmp_path, job)
        reached = max(checkpoints.list_rounds())
    rounds = ("-s", f"rounds={reached + 20}")
    job = slurm.submit(write_script(decentral, launcher, *ENDLESS, *rounds, "--force"), cwd=tmp_path)
    assert slurm.wait_for_end(job) == "COMPLETED", read_log(tmp_path, job)
    assert len((tmp_path / "run" / "resumed.jsonl").read_text().splitlines()) == 2
    assert decentral("simulate", "small.yaml", *rounds, "-s", "workers=0", "--out", "whole").code == 0
    for name in MODELS:
        assert (tmp_path / "run" / "models" / name).read_bytes() == (tmp_path / "whole" / "models" / name).read_bytes()


@pytest.mark.parametrize(
    ("launcher", "warn", "rounds"), [("slurm-srun", bring_time_limit_near, 1000), ("slurm-torchrun", send_warning, 300)]
)
def test_with_survive_a_job_longer_than_its_time_limit_is_requeued_and_finishes(
    slurm: SlurmLab, decentral: Command, small: Path, launcher: str, warn: Callable[[SlurmLab, str], None], rounds: int
) -> None:
    """The ranks must outlive the warning before the limit, and the requeued job must resume."""
    settings = ("transport.survive=true", f"rounds={rounds}", "evaluate_every=100", "least_gradient_s=0.04")
    folder, script = small.parent, write_script(decentral, launcher, *(f"-s{setting}" for setting in settings))
    job = slurm.submit("--time=30", script, cwd=folder)
    wait_for_log(slurm, folder, job, "round 0 ")
    warn(slurm, job)
    wait_until(lambda: slurm.describe_job(job)["Restarts"] == "1", 150, "the job is requeued")
    assert slurm.run("scontrol", "update", f"JobId={job}", "TimeLimit=30").returncode == 0
    assert slurm.wait_for_end(job, 300) == "COMPLETED", read_log(folder, job)
    assert json.loads((folder / "run" / "resumed.jsonl").read_text())["from_round"] > 0
    assert "has a different set of nodes" not in read_log(folder, job)
    rows = (folder / "run" / "metrics.jsonl").read_text().splitlines()
    assert [json.loads(row)["round"] for row in rows] == [*range(0, rounds + 1, 100)]
    assert list_models(folder / "run") == MODELS


def test_each_task_of_a_job_array_is_a_run_of_its_own(slurm: SlurmLab, decentral: Command, small: Path) -> None:
    folder = small.parent
    script = folder / write_script(decentral, "slurm-srun")
    own_seed = script.read_text().replace(" --out ", ' -s "seeds=[$SLURM_ARRAY_TASK_ID]" --out ')
    script.write_text(own_seed)
    job = slurm.submit("--array=0-1", script.name, cwd=folder)
    for task in (0, 1):
        assert slurm.wait_for_end(f"{job}_{task}") == "COMPLETED"
        run = folder / f"run-{task}"
        assert list_models(run) == MODELS
        assert json.loads((run / "config.json").read_text())["seed"] == task


HELD = """
import time
from tests.runtime.launch.launchers.slurm_lab import start_slurm
with start_slurm() as lab:
    print(lab.folder, flush=True)
    time.sleep(600)
"""


@pytest.mark.unforked
def test_a_cluster_ends_with_the_process_that_started_it(slurm: SlurmLab) -> None:
    process = subprocess.Popen([sys.executable, "-c", HELD], cwd=ROOT, stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    folder = Path(process.stdout.readline().strip())
    assert list_processes_of(folder)
    process.kill()
    process.communicate()
    wait_until(lambda: not folder.exists() and not list_processes_of(folder), 30, "nothing is left")
    assert slurm.run("sinfo").returncode == 0


def list_processes_of(folder: Path) -> Sequence[Path]:
    """List the processes that have the settings of a cluster in their environment."""
    setting = f"SLURM_CONF={folder}/slurm.conf".encode()
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has just ended
            if setting in (process / "environ").read_bytes():
                found.append(process)
    return found


@pytest.mark.timeout(900)
@pytest.mark.parametrize("launcher", ["slurm-torchrun", "slurm-srun"])
def test_a_cancelled_sweep_is_submitted_again_and_ends_in_one_report(
    launcher: str, slurm: SlurmLab, decentral: Command, tmp_path: Path
) -> None:
    sweep = "--vary", "nodes=1,2,4", "--vary", "scaling=strong", "-s", "seeds=[0]", "-s", "rounds=24"
    assert decentral("launch", "scaling", "--with", launcher, "--ranks-per-host", "2", "--out", "run", *sweep).code == 0
    script = f"scaling.{launcher}.sh"
    job = slurm.submit("--array=0-2%1", script, cwd=tmp_path)
    wait_until(lambda: any(tmp_path.glob("run/cells/*nodes=2*/*/*/result.json")), 2 * START_S, "a run of cell 1 ends")
    slurm.run("scancel", job)
    wait_until(lambda: not slurm.run("squeue", "-h").stdout, START_S, "the array is cancelled")
    kept = {path: path.stat().st_mtime_ns for path in tmp_path.glob("run/cells/*/*/*/result.json")}
    assert 6 < len(kept) < 18
    job = slurm.submit(script, cwd=tmp_path)
    for task in range(3):
        assert slurm.wait_for_end(f"{job}_{task}", 300) == "COMPLETED", (
            tmp_path / f"scaling-{job}_{task}.log"
        ).read_text()
    assert all(path.stat().st_mtime_ns == time for path, time in kept.items())
    with (tmp_path / "run" / "report-files" / "results.csv").open(newline="") as file:
        assert [row["nodes"] for row in csv.DictReader(file)] == [*"1" * 6, *"2" * 6, *"4" * 6]
