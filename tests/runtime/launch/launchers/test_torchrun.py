"""The launcher of one machine's ranks: the exit code that tells most comes back."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest
from torch.distributed.elastic.multiprocessing.errors import ProcessFailure

from decentral.runtime.launch.launchers.torchrun import (
    RankOutcome,
    combine_outcomes,
    explain_failures,
    write_error_file,
)
from tests.support.combinations import for_each


def failure(rank: int, exitcode: int, at: int) -> ProcessFailure:
    failed = ProcessFailure(local_rank=rank, pid=1000 + rank, exitcode=exitcode, error_file="none")
    failed.timestamp = at
    return failed


def code(*failures: tuple[int, int, int]) -> int:
    """Of failures given as (rank, exit code or minus the signal, when)."""
    return explain_failures({rank: failure(rank, exitcode, at) for rank, exitcode, at in failures})[0]


@for_each(exitcode=[1, 2, 3, 4, 5, 130])
def test_a_ranks_own_exit_code_comes_back(exitcode: int) -> None:
    assert code((0, exitcode, 10)) == exitcode


def test_the_first_to_fail_has_the_say() -> None:
    """A diverged node (5) ends before the neighbors that lose it (4), and torchrun then ends the rest by SIGTERM."""
    assert code((0, 4, 12), (1, -signal.SIGTERM, 13), (2, 5, 11)) == 5
    assert code((2, 4, 11), (0, 5, 12)) == 4


def test_of_two_at_once_the_lower_rank_has_the_say() -> None:
    assert code((3, 5, 10), (1, 4, 10)) == 4


@for_each(by=[signal.SIGKILL, signal.SIGSEGV, signal.SIGABRT])
def test_a_rank_that_a_signal_ended_is_a_lost_neighbor_with_the_signals_name(by: signal.Signals) -> None:
    """The kernel's out-of-memory killer leaves no word: without this line the job ends in silence."""
    ending = explain_failures({2: failure(2, -by, 10), 0: failure(0, 4, 11)})
    assert ending.code == 4
    assert ending.reason == f"node 2 was terminated by {by.name}; the others were stopped"


@pytest.mark.parametrize(("noticed_at", "is_cause"), [(10, True), (11, True), (40, False)])
def test_a_kill_is_the_cause_unless_it_came_later(noticed_at: int, is_cause: bool) -> None:
    """A neighbor may end before the launcher notices a kill. After 30 s, it is torchrun that kills a frozen rank."""
    ending = explain_failures({0: failure(0, 4, 10), 1: failure(1, -signal.SIGKILL, noticed_at)})
    assert ending.reason.startswith("node 1 was terminated by SIGKILL") == is_cause


def test_whom_the_launcher_ended_is_not_the_cause() -> None:
    """Once one rank has failed torchrun ends the others by SIGTERM, all within the second that timestamps tell."""
    assert code((0, -signal.SIGTERM, 10), (1, 5, 10), (2, -signal.SIGTERM, 9)) == 5
    assert explain_failures({0: failure(0, -signal.SIGTERM, 10), 1: failure(1, -signal.SIGKILL, 10)})[1].startswith(
        "node 1"
    )
    assert code((0, -signal.SIGTERM, 10), (1, -signal.SIGTERM, 10)) == 4


def test_an_interrupt_is_the_users_own() -> None:
    assert code((1, -signal.SIGINT, 10)) == 130


def test_a_rank_that_is_ended_while_it_writes_its_error_hides_no_cause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def end_after_opening(path: Path, *_: object, **__: object) -> None:
        path.touch()
        raise SystemExit

    files = [tmp_path / f"{rank}.json" for rank in range(2)]
    monkeypatch.setenv("TORCHELASTIC_ERROR_FILE", str(files[0]))
    monkeypatch.setattr(Path, "write_text", end_after_opening)
    with pytest.raises(SystemExit):
        write_error_file("node 0 lost node 1")
    ranks = {0: RankOutcome(-signal.SIGTERM, 2.0, files[0]), 1: RankOutcome(-signal.SIGKILL, 1.0, files[1])}
    assert combine_outcomes(ranks)[:2] == (4, "node 1 was terminated by SIGKILL; the others were stopped")


@pytest.mark.long
@pytest.mark.processes
def test_the_exit_code_of_real_ranks_comes_back() -> None:
    """Two ranks, each refusing its arguments with exit code 2, through torchrun's own launcher."""
    program = (
        "import sys\n"
        "from decentral.runtime.launch.launchers.torchrun import start_ranks\n"
        "sys.exit(start_ranks(2, ['train', 'there-is-no-such-file.yaml'], {'OMP_NUM_THREADS': '1'})[0])\n"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=100)
    assert done.returncode == 2, done.stderr
    assert done.stderr.count("there-is-no-such-file.yaml") in (1, 2)  # the launcher may end the slower rank first
    assert "Traceback" not in done.stderr
