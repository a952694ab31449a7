"""How jobs end whose launcher, folder or memory is gone."""

import os
import resource
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from decentral import simulate
from decentral.errors import ConfigError, MissingEnvironmentError, find_memory_error
from decentral.experiment.checkpoint.store import CheckpointStore
from tests.cli.commands import start, wait_for
from tests.support.forking.process_tree import list_alive, list_children, wait_until_gone

LONG = ("-s", "nodes=2", "-s", "rounds=1000000", "-s", "evaluate_every=100", "--out", "run")


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux, which tells a process of its parent's death")
@pytest.mark.unforked
def test_ranks_whose_torchrun_is_killed_write_a_checkpoint_and_end(small: Path) -> None:
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "-m", "decentral"]
    process = subprocess.Popen([*torchrun, "train", small.name, *LONG], cwd=small.parent, stderr=subprocess.DEVNULL)
    ranks: list[int] = []
    try:
        wait_for(small.parent / "run" / "metrics.jsonl", 2, [process])
        ranks = list_children(process.pid)
        assert len(ranks) == 2
        process.kill()
        process.wait()
        wait_until_gone(ranks)
        assert len(CheckpointStore(small.parent / "run").list_rounds()) == 1
    finally:
        for pid in [process.pid, *ranks]:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.unforked
def test_ctrl_c_ends_the_ranks_of_torchrun_without_an_abort(small: Path) -> None:
    """A terminal signals all processes at once; torchrun reports how each rank ended."""
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "-m", "decentral"]
    process = subprocess.Popen(
        [*torchrun, "train", small.name, *LONG],
        cwd=small.parent,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    try:
        wait_for(small.parent / "run" / "metrics.jsonl", 2, [process])
        ranks = list_children(process.pid)
        os.killpg(process.pid, signal.SIGINT)
        _, err = process.communicate(timeout=60)
        assert list_alive(ranks) == []
        assert "decentral: interrupted" in err, err
        assert "SIGABRT" not in err
        assert "terminate called" not in err
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.communicate()


@pytest.mark.long
@pytest.mark.processes
def test_a_deleted_run_folder_is_named(small: Path) -> None:
    process = start(small.parent, "train", small.name, *LONG, "--nproc", "2")
    try:
        wait_for(small.parent / "run" / "metrics.jsonl", 2, [process])
        shutil.rmtree(small.parent / "run")
        process.send_signal(signal.SIGTERM)  # which asks for a checkpoint
        _, err = process.communicate(timeout=100)
    finally:
        process.kill()
        process.communicate()
    assert "run is gone: it was deleted or moved during the run" in err
    assert "Traceback" not in err


@pytest.mark.processes
@pytest.mark.skipif(torch.version.cuda is not None, reason="torch for GPUs does not even load within the limit")
@pytest.mark.long
@pytest.mark.unforked
def test_too_little_memory_is_one_line(small: Path) -> None:
    limit = 1_100_000_000
    done = subprocess.run(
        [sys.executable, "-m", "decentral", "simulate", small.name, "-s", "model.hidden=[20000, 20000]"],
        cwd=small.parent,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_AS, (limit, limit)),
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert done.returncode == 3, done.stderr
    assert "decentral: out of memory (" in done.stderr
    assert done.stderr.count("\n") == 1


def test_nodes_that_cannot_fit_are_refused_before_they_are_built(small: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(total=1000))
    with pytest.raises(MissingEnvironmentError, match=r"the parameters of \d+ simulated nodes take .* use fewer nodes"):
        simulate(small, out=small.parent / "run")


def test_an_error_within_user_code_is_looked_through() -> None:
    error = ConfigError("the model failed")
    error.__cause__ = RuntimeError("CUDA out of memory. Tried to allocate 2 GiB")
    assert "CUDA out of memory. Tried" in str(find_memory_error(error))
    other = ConfigError("another")
    other.__cause__ = other
    assert find_memory_error(other) is None
