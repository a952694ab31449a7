"""Under `decentral supervise`, all ranks of a script without `survive` start again when one of them is killed."""

import sys
from pathlib import Path

import pytest

from tests.integrations.loop.launchers import SUPERVISE, TORCHRUN, run
from tests.support import mpirun

pytestmark = pytest.mark.processes

SCRIPT = Path(__file__).with_name("restarted_script.py")
DYING = """import os, time
attempt = os.environ["TORCHELASTIC_RESTART_COUNT"]
open(f"{attempt}-{os.environ['RANK']}-{os.environ['MASTER_PORT']}", "w").close()
while sum(name.startswith(attempt) for name in os.listdir()) < 2 or os.environ["RANK"] == "0":
    time.sleep(0.01)
os.kill(os.getpid(), 9)
"""


def test_each_attempt_has_all_ranks_and_a_new_store_until_the_restarts_are_spent(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(DYING)
    code, log = run(tmp_path, sys.executable, *SUPERVISE, "--nproc", "2", "--restarts", "2", "train.py")
    assert (code, log.count("restarting all ranks"), log.count("the others were stopped")) == (4, 2, 1), log
    attempts, ranks, ports = zip(*sorted(path.name.split("-") for path in tmp_path.glob("?-?-*")), strict=True)
    assert ("".join(attempts), "".join(ranks), len(set(ports))) == ("001122", "010101", 3)


@pytest.mark.long
@pytest.mark.parametrize(
    "launcher",
    [(sys.executable, *SUPERVISE, "--nproc", 3), (*TORCHRUN, *SUPERVISE), mpirun.command(3, *SUPERVISE)],
    ids=["alone", "torchrun", "mpirun"],
)
def test_a_script_with_the_hook_ends_as_if_no_rank_was_killed(launcher: tuple[object, ...], tmp_path: Path) -> None:
    results = []
    for name, deaths in {"calm": [], "killed": [7, 12]}.items():
        (folder := tmp_path / name).mkdir()
        code, log = run(folder, *launcher, SCRIPT, 0, *deaths)
        assert (code, log.count("restarting all ranks")) == (0, len(deaths)), log
        results.append({path.read_text() for path in folder.glob("result-*")})
    assert results[1] == {text.replace("0 ", "10 ", 1) for text in results[0]}
