"""`topology: auto` in experiments and in a wrapped loop: the plan is shown, kept, and the same on resume."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from decentral.topology.auto.plan import Plan
from tests.algorithms.laws.methods import prepare_run

SLOW_LINE = {"gradient_s": 0.01, "rates": ["100kbit", "10mbit", "10mbit", "10mbit"]}
EXPERIMENT = {"nodes": 4, "rounds": 8, "data": "digits", "model": "linear", "optimizer": {"lr": 0.1}}
EXPERIMENT |= {"algorithm": "streaming", "topology": "auto", "clock": SLOW_LINE, "checkpoint": {"every": 4}}
SCRIPT = """
import pathlib, sys, torch, decentral

decentral.init({"emulate": {"rates": sys.argv[1:]}})
model = torch.nn.Linear(4, 1)
optimizer, topology = torch.optim.SGD(model.parameters(), 0.1), {"name": "auto", "file": "plan.yaml"}
model, optimizer = decentral.wrap(model, optimizer, algorithm="streaming", topology=topology)
saved = pathlib.Path(f"{decentral.rank()}.pt")
if saved.exists():
    decentral.load_state_dict(optimizer, torch.load(saved))
for _ in range(5):
    model(torch.ones(4)).sum().backward()
    optimizer.step()
torch.save(decentral.state_dict(optimizer), saved)
print("steps", decentral.stats(optimizer)["steps"])
"""
pytestmark = pytest.mark.filterwarnings("ignore:an all-reduce links")


def run(folder: Path, *words: str) -> str:
    done = subprocess.run([sys.executable, "-m", *words], cwd=folder, capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, done.stderr
    return done.stderr + done.stdout


@pytest.mark.parametrize(
    ("algorithm", "groups"), [("streaming", [(1, 2, 3), (0, 1)]), ("streaming-diloco", [(0, 1, 2, 3)])]
)
def test_streams_are_those_of_the_plan_but_an_all_reduce_stays_one(algorithm: str, groups: list[object]) -> None:
    _, mixer = prepare_run(EXPERIMENT | {"algorithm": algorithm}).algorithm.parts
    assert [stream.members for stream in mixer.streams] == groups


def test_an_all_reduce_says_that_it_does_not_keep_to_the_graph() -> None:
    with pytest.warns(
        UserWarning, match="an all-reduce links all nodes, so Streaming DiLoCo is not restricted to the edges of path"
    ):
        prepare_run(EXPERIMENT | {"algorithm": "streaming-diloco", "topology": "path", "clock": {"gradient_s": 0.01}})


@pytest.mark.long
@pytest.mark.processes
def test_an_experiment_resumes_with_its_plan_on_another_network(tmp_path: Path) -> None:
    (tmp_path / "auto.yaml").write_text(json.dumps(EXPERIMENT))
    shown = run(tmp_path, "decentral", "topology", "plan", "auto.yaml", "-o", "shown.yaml")
    listed = run(tmp_path, "decentral", "topology", "plan", "auto.yaml", "--emulate", "[1gbit, 1gbit, 1gbit, 1mbit]")
    assert "nodes 0, 3: 1 Mbit/s" in listed
    assert "nodes 0, 1: 0.1 Mbit/s" in shown
    assert "streaming shown" in run(tmp_path, "decentral", "simulate", "auto.yaml", "-s", "topology=shown.yaml")
    first = run(tmp_path, "decentral", "train", "auto.yaml", "--emulate", "two-sites", "--out", "run")
    again = run(tmp_path, "decentral", "train", "auto.yaml", "-s", "rounds=12", "--resume", "run")
    assert all("plan from emulated links: 3 streams" in output for output in (first, again))
    run(tmp_path, "decentral", "report", "run")
    assert "nodes 0-3: 20 Mbit/s, 15 ms" in (tmp_path / "run" / "report.html").read_text()


@pytest.mark.long
@pytest.mark.processes
def test_a_loop_resumes_with_the_plan_in_its_file(tmp_path: Path) -> None:
    (tmp_path / "loop.py").write_text(SCRIPT)
    start = ("torch.distributed.run", "--standalone", "--nproc-per-node", "3", "loop.py")
    assert "steps 5" in run(tmp_path, *start, "1mbit", "1gbit", "1gbit")
    assert "steps 10" in run(tmp_path, *start, "1gbit", "1gbit", "1mbit")
    assert [group.nodes for group in Plan.read(tmp_path / "plan.yaml").groups] == [[1, 2], [0, 1]]
