"""`tree_hook` in a script for DistributedDataParallel, over gloo. The cases stand in the files `tree_hook_*`."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

import decentral
from decentral.errors import ConfigError
from decentral.integrations.loop.arguments.settings import resolve_routes
from decentral.integrations.tree_hook import PLAIN_ROUTES
from tests.integrations.tree_hook_ranks import (
    ALL_ROWS_VARIABLE,
    RANKS,
    assert_clean_job,
    build_environment,
    run_job,
)
from tests.support import mpirun
from tests.support.combinations import for_each

pytestmark = pytest.mark.timeout(300)

TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={RANKS}"]
SCRIPT = """\
import sys
import torch.distributed as dist
import decentral
from tests.integrations.tree_hook_ranks import assert_averages

if sys.argv[1] == "torch":
    dist.init_process_group("gloo")
else:
    decentral.init(ranks_per_node=int(sys.argv[1]))
assert dist.get_world_size() == 4
for topology in ("ring", "auto"):
    assert_averages(decentral.TreeState(topology))
dist.destroy_process_group() if sys.argv[1] == "torch" else decentral.shutdown()
"""


@for_each(bits=[0, 0.09, 1.5, 3, 64, -4, float("nan"), "4", True, None])
def test_other_bits_are_refused(bits: object) -> None:
    with pytest.raises(
        ConfigError, match=r"^found bits=.*; required: a number from 0\.1 to 1, one of 1, 2, 4, 8, 16, 32, or auto$"
    ):
        decentral.TreeState(bits=bits)


@for_each(
    state=[
        None,
        {},
        {"step": 1},
        {"step": 1, "errors": None},
        {"step": "x", "errors": []},
        {"step": 1, "errors": {"rank_0": 1}},
    ]
)
def test_the_state_of_something_else_is_refused(state: object) -> None:
    with pytest.raises(ConfigError, match="state_dict"):
        decentral.TreeState().load_state_dict(state)


def test_the_hook_needs_a_tree_state() -> None:
    with pytest.raises(ConfigError, match="required: a TreeState"):
        decentral.tree_hook(None, None)


@pytest.mark.parametrize(("key", "value"), [("survive", True), ("emulate", "10mbit")])
def test_a_job_whose_transport_the_hook_would_ignore_is_refused_at_once(key: str, value: object) -> None:
    decentral.init({key: value})
    try:
        with pytest.raises(
            ConfigError, match=rf'^found a TreeState in a job with `{key}`.*algorithm="tree-allreduce"\)$'
        ):
            decentral.TreeState()
    finally:
        decentral.shutdown()


@pytest.mark.processes
def test_one_row_of_each_case(tmp_path: Path) -> None:
    assert_clean_job(tmp_path, "tree_hook_cases")


@pytest.mark.long
@pytest.mark.processes
def test_all_rows_of_each_case(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(ALL_ROWS_VARIABLE, "1")
    assert_clean_job(tmp_path, "tree_hook_cases")


@pytest.mark.long
@pytest.mark.processes
def test_recipes_learn_as_under_ddp(tmp_path: Path) -> None:
    assert_clean_job(tmp_path, "tree_hook_recipes")


@pytest.mark.processes
@pytest.mark.parametrize("ending", ["kill", "kill within a message"])
@pytest.mark.long_except("kill")
def test_a_dead_rank_ends_the_wait_of_all_others(ending: str, tmp_path: Path) -> None:
    codes, logs = run_job(tmp_path, "tree_hook_endings", ending)
    assert codes == [-signal.SIGKILL, 0, 0, 0], "\n".join(logs)
    for rank in range(1, RANKS):
        assert f"while rank {rank} averaged gradients with rank" in (tmp_path / f"caught-{rank}").read_text()


@pytest.mark.processes
def test_a_rank_that_raises_within_the_backward_pass_exits_and_so_do_the_others(tmp_path: Path) -> None:
    codes, logs = run_job(tmp_path, "tree_hook_endings", "raise")
    assert codes == [1] * RANKS, "\n".join(logs)
    assert logs[0].rstrip().endswith("ValueError: the script has a bug")
    assert all("averaged gradients with rank" in log for log in logs[1:]), "\n".join(logs)


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.unforked
@pytest.mark.parametrize("ending", ["exit", "destroy"])
def test_a_script_exits_cleanly(ending: str, tmp_path: Path) -> None:
    assert_clean_job(tmp_path, "tree_hook_endings", ending)


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize(
    ("launcher", "start"), [("torchrun", "torch"), ("torchrun", "1"), ("mpirun", "1"), ("mpirun", "2")]
)
def test_under_a_launcher(launcher: str, start: str, tmp_path: Path) -> None:
    """The script starts by torch alone, or by `decentral.init` with so many ranks for each node."""
    (tmp_path / "train.py").write_text(SCRIPT)
    command = [*(TORCHRUN if launcher == "torchrun" else mpirun.command(RANKS)), "train.py", start]
    done = subprocess.run(command, cwd=tmp_path, env=build_environment(), capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize("name", PLAIN_ROUTES)
@pytest.mark.parametrize("nodes", [1, 2, 3, 12])
def test_routes_that_need_no_gallery_are_those_of_the_gallery(name: str, nodes: int) -> None:
    assert PLAIN_ROUTES[name](nodes).describe() == resolve_routes(name, nodes).describe()
