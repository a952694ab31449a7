"""A wrapped script on real processes under `decentral supervise`: its ranks are killed, frozen, and fail."""

import os
import signal
import sys
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

import pytest

from tests.cli.conftest import Command
from tests.cli.conftest import decentral as decentral
from tests.cli.signal_handlers import restore_process as restore_process
from tests.integrations.loop.launchers import LAUNCHERS, PATIENCE_S, SUPERVISE, SUPERVISE_BRIEFLY, TORCHRUN, run, start
from tests.runtime.launch.launchers.slurm_fixture import slurm as slurm
from tests.runtime.launch.launchers.slurm_lab import SlurmLab, wait_until
from tests.support.forking.process_tree import wait_until_gone

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]
STEPS = 200
SCRIPT = """\
import os, signal, sys, time
from pathlib import Path
import torch
import torch.distributed as dist
from torch.nn.functional import cross_entropy
import decentral

algorithm, steps, victim, events = sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), sys.argv[4:]
if "own group" in events:
    dist.init_process_group("gloo")
decentral.init({"survive": "fragile" not in events})
rank = decentral.rank()
assert (dist.get_rank(), dist.get_world_size()) == (rank, decentral.size())
torch.manual_seed(rank)
model = torch.nn.Linear(20, 2)
inner = torch.optim.AdamW(model.parameters(), lr=0.02)
model, optimizer = decentral.wrap(model, inner, algorithm=algorithm, topology="complete")
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.5, steps)

is_first_process = not Path(f"steps-{rank}").exists()
with open(f"steps-{rank}", "a", buffering=1) as log:
    for passes, step in enumerate(optimizer.steps(steps)):
        inputs = torch.randn(32, 20)
        optimizer.zero_grad()
        cross_entropy(model(inputs), (inputs.sum(1) > 0).long()).backward()
        optimizer.step()
        scheduler.step()
        print(os.getpid(), step, time.time(), file=log)
        if not is_first_process:
            Path("returned").touch()
        if passes == 10 and "raise" in events:
            raise ValueError("the script's own")
        if passes == 10 and rank == victim and is_first_process:
            os.kill(os.getpid(), signal.SIGSTOP if "freeze" in events else signal.SIGKILL)
        if "all_reduce" in events:
            dist.all_reduce(torch.ones(1))
        if "wait" in events and passes > 10 and not Path("returned").exists():
            time.sleep(min(0.02 * (passes - 10), 0.3))  # ever slower, so that steps are left for a late return
        if "pace" in events:
            time.sleep(0.02)

test = torch.randn(1000, 20, generator=torch.Generator().manual_seed(0))
with decentral.evaluate_averaged(model), torch.no_grad():
    accuracy = (model(test).argmax(1) == (test.sum(1) > 0)).float().mean().item()
Path(f"result-{rank}").write_text(f"{accuracy} {scheduler.get_last_lr()[0]:.6f}")
decentral.shutdown()
"""


@pytest.fixture(autouse=True)
def write_script(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)


def read_steps(folder: Path, rank: int) -> list[tuple[int, int, float]]:
    """Return the process id, the job's step and the time of each step of a rank."""
    path = folder / f"steps-{rank}"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [(int(pid), int(step), float(time)) for pid, step, time in map(str.split, lines)]


def list_processes(folder: Path, rank: int) -> list[int]:
    return [*dict.fromkeys(pid for pid, _, _ in read_steps(folder, rank))]


def check_results(folder: Path, ranks: Sequence[int]) -> None:
    """Assert that just these ranks have ended with one good averaged model, and at the end of their schedule."""
    assert sorted(path.name for path in folder.glob("result-*")) == [f"result-{rank}" for rank in ranks]
    (result,) = {path.read_text() for path in folder.glob("result-*")}
    accuracy, rate = map(float, result.split())
    assert accuracy > 0.95
    assert rate == pytest.approx(0.01, abs=1e-4)


def check_return(folder: Path, victim: int, ranks: int) -> None:
    _, second = list_processes(folder, victim)
    assert min(step for pid, step, _ in read_steps(folder, victim) if pid == second) > 5
    check_results(folder, range(ranks))


def check_none_is_left(folder: Path, ranks: int) -> None:
    wait_until_gone([pid for rank in range(ranks) for pid in list_processes(folder, rank)], timeout_s=10)


def test_a_killed_script_returns(decentral: Command, tmp_path: Path) -> None:
    """With a process group of its own from before `decentral.init`, which nobody answers the second time."""
    done = decentral("supervise", "--nproc", "2", "train.py", "dsgd", str(STEPS), "0", "wait", "own group")
    assert done.code == 0, done.err
    assert done.line.startswith("node 0 was terminated by SIGKILL after")
    check_return(tmp_path, 0, 2)


@pytest.mark.long
@pytest.mark.parametrize(
    ("launcher", "algorithm", "victim"), [("alone", "ad-psgd", 0), ("torchrun", "dsgd", 2), ("mpirun", "ad-psgd", 1)]
)
def test_a_killed_script_returns_under_each_launcher(
    tmp_path: Path, launcher: str, algorithm: str, victim: int
) -> None:
    code, log = run(tmp_path, *LAUNCHERS[launcher], "train.py", algorithm, STEPS, victim, "wait")
    assert code == 0, log
    check_return(tmp_path, victim, 3)


@pytest.mark.long
@pytest.mark.parametrize(("mixer", "victim", "event"), [("pairwise", 0, "kill"), ("newest-value", 3, "freeze")])
def test_a_member_of_an_asynchronous_group_fails(tmp_path: Path, mixer: str, victim: int, event: str) -> None:
    section = repr({"name": "hierarchical", "group": 2, "mixer": mixer})
    (tmp_path / "train.py").write_text(SCRIPT.replace("algorithm=algorithm", f"algorithm={section}"))
    returns = event == "kill"
    supervise = (sys.executable, *SUPERVISE_BRIEFLY, "--nproc", 4, "--restarts", int(returns))
    code, log = run(tmp_path, *supervise, "train.py", "", STEPS, victim, "wait" if returns else event)
    assert code == 0, log
    check_return(tmp_path, victim, 4) if returns else check_results(tmp_path, range(3))


@pytest.mark.long
@pytest.mark.unforked
def test_a_killed_script_returns_under_srun(slurm: SlurmLab, tmp_path: Path) -> None:
    script = ("train.py", "dsgd", str(2 * STEPS), "0", "wait")  # a process that imports torch is longer away
    done = slurm.run("srun", "-N2", "-n2", "decentral", "supervise", *script, cwd=tmp_path, seconds=PATIENCE_S)
    assert done.returncode == 0, done.stderr
    check_return(tmp_path, 0, 2)


@pytest.mark.long
@pytest.mark.parametrize(
    ("launcher", "algorithm", "event"), [("torchrun", "ad-psgd", "kill"), ("briefly", "dsgd", "freeze")]
)
def test_the_others_finish_without_a_rank(tmp_path: Path, launcher: str, algorithm: str, event: str) -> None:
    code, log = run(tmp_path, *LAUNCHERS[launcher], "--restarts", 0, "train.py", algorithm, STEPS, 0, event)
    assert code == 0, log
    assert log.count("the others continued") == 1, log
    check_results(tmp_path, [1, 2])
    check_none_is_left(tmp_path, 3)


@pytest.mark.long_except(every=2)
@pytest.mark.parametrize(
    ("launcher", "events", "expected_code", "text"),
    [
        ("two ranks", ["raise"], 1, "ValueError: the script's own"),
        ("mpirun", ["fragile"], 4, 'they continue if the script calls decentral.init({"survive": True})'),
        (
            "alone",
            ["all_reduce"],
            4,
            "`torch.distributed.all_reduce` needs all the ranks that started the job, but node 1",
        ),
        ("alone", ["all_reduce", "freeze"], 4, "`torch.distributed.all_reduce` needs all the ranks"),
    ],
)
def test_a_job_that_cannot_go_on_says_why_once(
    tmp_path: Path, launcher: str, events: list[str], expected_code: int, text: str
) -> None:
    restarts = ["--restarts", 0] if "fragile" in events else []
    code, log = run(tmp_path, *LAUNCHERS[launcher], *restarts, "train.py", "dsgd", STEPS, 1, *events)
    assert (code, log.count(text), log.count("Traceback")) == (expected_code, 1, int("raise" in events)), log
    check_none_is_left(tmp_path, 3)


@pytest.mark.long
def test_a_bare_launcher_trains_and_names_the_supervisor(tmp_path: Path) -> None:
    code, log = run(tmp_path, *TORCHRUN, "train.py", "dsgd", STEPS, -1)
    assert (code, log.count("`torchrun ... -m decentral supervise train.py`")) == (0, 1), log
    check_results(tmp_path, range(3))


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_over_20_kills_each_killed_rank_returns(tmp_path: Path) -> None:
    """`pytest -s` shows for each kill the longest pause of another rank until the killed one was back."""
    command = (sys.executable, *SUPERVISE, "--nproc", 4, "--restarts", 5, "train.py", "ad-psgd", 10**7, -1, "pace")
    with start(tmp_path, *command) as job:
        wait_until(lambda: all(read_steps(tmp_path, rank) for rank in range(4)), PATIENCE_S, "all ranks train")
        pauses = [kill_and_await_return(tmp_path, kill % 4) for kill in range(20)]
        job.send_signal(signal.SIGINT)
        assert job.wait(PATIENCE_S) == 130
    sys.stdout.write(f"longest pauses in seconds: {[round(pause, 2) for pause in pauses]}\n")
    assert [len(list_processes(tmp_path, rank)) for rank in range(4)] == [6] * 4
    assert "Traceback" not in (tmp_path / "log").read_text()
    check_none_is_left(tmp_path, 4)


def kill_and_await_return(folder: Path, victim: int) -> float:
    """Return the longest time between two steps of another rank meanwhile."""
    counts = {rank: len(read_steps(folder, rank)) for rank in range(4) if rank != victim}
    killed, last_step, _ = read_steps(folder, victim)[-1]
    os.kill(killed, signal.SIGKILL)

    def is_back() -> bool:
        return killed not in {pid for pid, _, _ in read_steps(folder, victim)[-20:]}

    wait_until(is_back, PATIENCE_S, f"rank {victim} rejoined")
    assert read_steps(folder, victim)[-1][1] > last_step
    steps = [read_steps(folder, rank)[count - 1 :] for rank, count in counts.items()]
    return max(later[2] - earlier[2] for own_steps in steps for earlier, later in pairwise(own_steps))
