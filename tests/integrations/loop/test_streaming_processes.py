"""Streaming on real processes: over each transport, resumed, and while ranks pause, freeze and die."""

import json
import os
import signal
import sys
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from subprocess import TimeoutExpired

import pytest
import torch

from tests.integrations.loop.launchers import LAUNCHERS, PATIENCE_S, TORCHRUN, run, start
from tests.runtime.launch.launchers.slurm_lab import wait_until
from tests.support import mpirun

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]
STARTERS = {"shared-memory": TORCHRUN, "gloo": TORCHRUN, "mpi": mpirun.command(3)}

LONG_PATIENCE_S = 600
STEPS = 3
PAUSED_STEPS = 50
"""While a rank evaluates: at 40 ms each, they take twice the shorter patience."""

RESUMING = """\
import json, sys, time
from pathlib import Path
import torch
import decentral

decentral.init(sys.argv[1])
rank, saved = decentral.rank(), Path(f"saved-{decentral.rank()}")
torch.manual_seed(rank)
model = torch.nn.Linear(300, 12, bias=False)
inner = torch.optim.SGD(model.parameters(), lr=0.0)
algorithm = {"name": "streaming", "groups": [[0, 1, 2], {"nodes": [0, 2], "bits": 16}], "max_slowdown": 1}
model, optimizer = decentral.wrap(model, inner, algorithm=algorithm, topology="complete", synchronize=False)
if is_resumed := saved.exists():
    weights, state = torch.load(saved)
    model.load_state_dict(weights)
    decentral.load_state_dict(optimizer, state)
before = model.weight.detach().clone()
steps = 0
while steps < 2 or (is_resumed and len([*Path().glob("agrees-*")]) < 3):
    model(torch.randn(4, 300)).sum().backward()
    time.sleep(0.01)
    optimizer.step()
    steps += 1
    if is_resumed and (model.weight - torch.load("mean")).abs().max() < 1e-5:
        Path(f"agrees-{rank}").touch()
state = decentral.state_dict(optimizer)
torch.save((model.state_dict(), state), saved)
torch.save((before, model.weight.detach(), decentral.stats(optimizer)["steps"] - steps), f"result-{rank}")
"""

SURVIVING = """\
import faulthandler, os, sys, time
from pathlib import Path
import torch
from torch.nn.functional import cross_entropy
import decentral

while Path("hold").exists():
    time.sleep(0.05)
decentral.init({"name": sys.argv[1], "survive": True, "patience_s": float(sys.argv[2])})
rank = decentral.rank()
torch.manual_seed(rank)
model = torch.nn.Sequential(torch.nn.Linear(20, 500), torch.nn.ReLU(), torch.nn.Linear(500, 2))
inner = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
model, optimizer = decentral.wrap(model, inner, algorithm="streaming", topology="complete")
with open(f"steps-{rank}", "a", buffering=1) as log:
    while not Path("end").exists():
        inputs = torch.randn(256, 20)  # with 32, the noise of SGD alone can take the accuracy below its bound
        optimizer.zero_grad()
        cross_entropy(model(inputs), (inputs.sum(1) > 0).long()).backward()
        time.sleep(0.04)
        optimizer.step()
        averages, neighbors = optimizer._replica.state.mixer.averages, decentral.stats(model)["living_neighbors"]
        print(os.getpid(), averages, neighbors, file=log)
        while Path(f"evaluate-{rank}").exists():
            time.sleep(0.05)
decentral.state_dict(optimizer)
test = torch.randn(1000, 20, generator=torch.Generator().manual_seed(0))
own = (model.eval()(test).argmax(1) == (test.sum(1) > 0)).float().mean().item()
with decentral.evaluate_averaged(model):
    Path(f"result-{rank}").write_text(f"{own} {(model(test).argmax(1) == (test.sum(1) > 0)).float().mean().item()}")
faulthandler.dump_traceback_later(60)  # so that the log shows where a rank waits that does not end
"""


@pytest.mark.long_except("mpi-shared-memory")  # the test of failures streams over gloo
@pytest.mark.parametrize(("first", "second"), [*pairwise([*STARTERS, "shared-memory"])])
def test_a_resumed_script_keeps_the_mean_and_comes_to_agree(tmp_path: Path, first: str, second: str) -> None:
    """Each transport has a job that saves, and one that resumes."""
    (tmp_path / "train.py").write_text(RESUMING)
    means = []
    for transport in (first, second):
        code, log = run(tmp_path, *STARTERS[transport], "train.py", transport)
        assert code == 0, log
        before, after, earlier_steps = zip(*(torch.load(tmp_path / f"result-{rank}") for rank in range(3)), strict=True)
        means += [torch.stack(before).mean(0), torch.stack(after).mean(0)]
        torch.save(means[0], tmp_path / "mean")
    assert earlier_steps == (2, 2, 2)
    for mean in means[1:]:
        torch.testing.assert_close(mean, means[0], rtol=0, atol=1e-6)
    torch.testing.assert_close(torch.stack(after), means[0].expand(3, -1, -1), rtol=0, atol=1e-4)


@pytest.mark.long
@pytest.mark.parametrize("transport", STARTERS)
def test_an_experiment_is_trained_and_resumed(tmp_path: Path, transport: str) -> None:
    (tmp_path / "digits.yaml").write_text(
        "{nodes: 3, topology: ring, data: digits, model: {name: mlp, hidden: [64]}, least_gradient_s: 0.005, "
        "optimizer: {lr: 0.1, momentum: 0.9}, algorithm: {name: streaming, bits: 4}, checkpoint: {every: 100}, "
        f"transport: {transport}}}"
    )
    python = mpirun.command(3) if transport == "mpi" else [sys.executable]
    for options in ("-s rounds=60 --out run", "-s rounds=200 --resume run"):
        code, log = run(tmp_path, *python, "-m", "decentral", "train", "digits.yaml", *options.split())
        assert code == 0, log
    last = json.loads((tmp_path / "run" / "metrics.jsonl").read_text().splitlines()[-1])
    assert last["accuracy"] > 0.9, last


def read_log(folder: Path, rank: int) -> list[tuple[int, ...]]:
    """Return for each step the process id, its averages so far, and its living neighbors."""
    path = folder / f"steps-{rank}"
    return [(*map(int, line.split()),) for line in (path.read_text() if path.exists() else "").split("\n")[:-1]]


def wait_for_averages(folder: Path, ranks: list[int], neighbors: int | None = None, count: int = STEPS) -> None:
    """Wait until each of these ranks has taken further steps with so many neighbors, and averaged fragments in them."""
    counts = {rank: len(read_log(folder, rank)) for rank in ranks}

    def has_gone_on(rank: int) -> bool:
        steps = [step for step in read_log(folder, rank)[counts[rank] :] if neighbors in (None, step[2])]
        of_process = [step for step in steps if step[0] == steps[-1][0]]
        return len(of_process) >= count and of_process[-1][1] > of_process[0][1] + 10

    wait_until(lambda: all(map(has_gone_on, ranks)), PATIENCE_S, f"ranks {ranks} step and average")


@pytest.mark.long_except("gloo-1")
@pytest.mark.parametrize(("transport", "patience_s"), [("shared-memory", 1), ("gloo", 1), ("gloo", LONG_PATIENCE_S)])
def test_the_others_go_on_while_a_rank_evaluates_is_frozen_or_is_dead(
    tmp_path: Path, transport: str, patience_s: float
) -> None:
    """With the longer patience, the frozen rank is only late; with the shorter, it is left out and comes back."""
    (tmp_path / "train.py").write_text(SURVIVING)
    with start(tmp_path, *LAUNCHERS["alone"], "train.py", transport, patience_s) as job:
        wait_for_averages(tmp_path, [0, 1, 2])
        (tmp_path / "evaluate-0").touch()
        wait_for_averages(tmp_path, [1, 2], neighbors=2, count=PAUSED_STEPS)
        (tmp_path / "evaluate-0").unlink()
        wait_for_averages(tmp_path, [0, 1, 2], neighbors=2)

        os.kill(frozen := read_log(tmp_path, 1)[-1][0], signal.SIGSTOP)
        try:
            if patience_s == LONG_PATIENCE_S:
                wait_for_averages(tmp_path, [0, 2], neighbors=2, count=PAUSED_STEPS)
            else:
                wait_for_averages(tmp_path, [0, 2], neighbors=1)
        finally:
            os.kill(frozen, signal.SIGCONT)
        wait_for_averages(tmp_path, [0, 1, 2], neighbors=2)

        (tmp_path / "hold").touch()
        os.kill(read_log(tmp_path, 2)[-1][0], signal.SIGKILL)
        wait_for_averages(tmp_path, [0, 1], neighbors=1)
        (tmp_path / "hold").unlink()
        wait_for_averages(tmp_path, [0, 1, 2], neighbors=2)
        (tmp_path / "end").touch()
        with suppress(TimeoutExpired):
            job.wait(PATIENCE_S)
        assert job.returncode == 0, (tmp_path / "log").read_text()
    own, merged = zip(
        *(map(float, (tmp_path / f"result-{rank}").read_text().split()) for rank in range(3)), strict=True
    )
    assert "Traceback" not in (tmp_path / "log").read_text()
    assert len({*merged}) == 1
    assert min(*own, *merged) > 0.93
