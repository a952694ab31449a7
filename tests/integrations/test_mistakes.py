"""A mistake in a script's arguments gives one line, exit code 2, and advice in Python's syntax."""

import sys
from pathlib import Path

import pytest

from decentral.config.python_wording import reword_for_python
from tests.integrations.loop.launchers import SUPERVISE, TORCHRUN, run
from tests.support import mpirun

LAUNCHERS = {
    "python": [sys.executable],
    "torchrun": TORCHRUN,
    "mpirun": mpirun.command(2),
    "supervise": [sys.executable, *SUPERVISE, "--nproc", "2", "--restarts", "0"],
}
SCRIPT = """import os, sys, torch, decentral
model = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
{}
"""
MISTAKES = {
    "init": ("decentral.init(survive=True)", 'as in init({"survive": True})'),
    "no init": ("decentral.wrap(model, optimizer)", "decentral.init() has not been called"),
    "wrap": ('decentral.init(); decentral.wrap(model, optimizer, algorithm="dsg")', "did you mean 'dsgd'?"),
    "keyword": ("decentral.init(); decentral.wrap(model, optimizer, bits=4)", 'as in algorithm={"name": "dsgd"'),
    "hook": ("decentral.TreeState(bits=3)", "found bits=3; required: a number from 0.1 to 1, one of 1, 2, 4"),
    "torch's hook is last": (
        'decentral.init(); torch.distributed.init_process_group("gloo"); decentral.wrap(model, optimizer, samples=0)',
        "found samples=0",
    ),
}


def run_script(folder: Path, launcher: str, line: str) -> tuple[int, str]:
    (folder / "train.py").write_text(SCRIPT.format(line))
    return run(folder, *LAUNCHERS[launcher], "train.py")


@pytest.mark.processes
@pytest.mark.parametrize("launcher", LAUNCHERS)
@pytest.mark.parametrize("mistake", MISTAKES)
@pytest.mark.diagonal
def test_a_mistake_gets_one_line_and_exit_code_2(launcher: str, mistake: str, tmp_path: Path) -> None:
    line, advice = MISTAKES[mistake]
    code, log = run_script(tmp_path, launcher, line)
    (told,) = [each for each in log.splitlines() if each.startswith("decentral: ")]
    assert advice in told
    assert told.endswith("(train.py, line 4)")
    assert 'train.py", line' not in log
    if launcher == "torchrun":  # which has its own code and traceback
        assert "exitcode  : 2" in log
    else:
        assert code == 2


@pytest.mark.processes
def test_the_scripts_own_error_keeps_its_traceback(tmp_path: Path) -> None:
    code, log = run_script(tmp_path, "python", "decentral.init(); 1 / 0")
    assert code == 1
    assert 'train.py", line 4' in log


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("topology: weights: given needs more; use weights: metropolis", '"weights": "given" needs more; use "weights'),
        ("use a smaller f, or check_agreement: false to run", 'or "check_agreement": False to run'),
        ("weights: given needs more", '"weights": "given" needs more'),
        ("set transport.survive: true, or `every: 4`.", 'set "survive": True, or `"every": 4`.'),
        ("use transport: gloo; raise transport.timeout_s", 'use transport="gloo"; raise `timeout_s` of decentral.init'),
        ("algorithm.schedule: found null; required: auto", "algorithm.schedule: found None; required: auto"),
        ("algorithm.compression: lacks a sync schedule: remove it", "algorithm.compression: lacks a sync schedule: re"),
    ],
)
def test_settings_are_written_in_python(message: str, expected: str) -> None:
    assert expected in reword_for_python(message)


KILLED = """decentral.init({transport})
model, optimizer = decentral.wrap(model, optimizer, algorithm={method!r}, topology="complete")
for step in optimizer.steps(6):
    model(torch.randn(2)).sum().backward()
    optimizer.step()
    if (decentral.rank(), step) == (1, 2):
        os.kill(os.getpid(), 9)
"""


@pytest.mark.processes
@pytest.mark.parametrize(
    ("method", "is_advised"), [("ddp", False), pytest.param("tree-allreduce", True, marks=pytest.mark.long)]
)
def test_supervise_advises_survive_only_where_it_works(method: str, is_advised: bool, tmp_path: Path) -> None:
    """Under a method that needs all nodes, `wrap` would advise to remove `survive` again."""
    code, log = run_script(tmp_path, "supervise", KILLED.format(transport="", method=method))
    assert code == 4
    assert ('decentral.init({"survive": True})' in log) == is_advised, log
    if is_advised:
        (tmp_path / "train.py").write_text(SCRIPT.format(KILLED.format(transport={"survive": True}, method=method)))
        code, log = run(tmp_path, sys.executable, *SUPERVISE, "--nproc", "3", "--restarts", "0", "train.py")
        assert code == 0, log


@pytest.mark.processes
def test_supervise_does_not_take_a_script_without_init_for_one_that_was_still_connecting(tmp_path: Path) -> None:
    code, log = run_script(tmp_path, "supervise", "os.kill(os.getpid(), 9)")
    assert code == 4
    assert "the others were stopped; start the job again" in log
