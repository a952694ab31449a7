"""`decentral train --netlab`: its models, its record and its exit codes. It needs root."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.cli.conftest import Command
from tests.support.forking.process_tree import list_alive, list_children

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.usefixtures("machine")]

TINY = """\
rounds: 12
evaluate_every: 4
data: {name: quadratics, dimension: 10}
model: {name: linear, bias: false}
optimizer: {lr: 0.1, momentum: 0.9}
topology: ring
algorithm: dsgd
baselines: []
transport: {timeout_s: 30}
"""


def test_train_in_a_lab_gives_the_models_of_simulate_and_says_the_link(tmp_path: Path, decentral: Command) -> None:
    (tmp_path / "tiny.yaml").write_text(TINY)
    lab = ["--netlab", "2", "--rate", "50mbit", "--latency", "1ms"]
    command = [sys.executable, "-m", "decentral", "train", "tiny.yaml", "-s", "nodes=2", *lab, "--out", "train"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100, env=environment())
    assert done.returncode == 0, done.stderr
    assert decentral("simulate", "tiny.yaml", "-s", "nodes=2", "--out", "simulate").code == 0
    for node in range(2):
        name = f"models/node-{node}.safetensors"
        assert (tmp_path / "train" / name).read_bytes() == (tmp_path / "simulate" / name).read_bytes()
    document = json.loads((tmp_path / "train" / "comparison.json").read_text())
    link = {"hosts": 2, "rate_bit_s": 50e6, "latency_s": 0.001, "jitter_s": None, "loss": None}
    assert document["network"] == link | {"rates": None, "latencies": None, "is_emulated": False}
    assert document["command"] == "decentral train tiny.yaml -s nodes=2 --netlab 2 --rate 50mbit --latency 1ms"


@pytest.mark.long
def test_a_lab_takes_survive(tmp_path: Path) -> None:
    (tmp_path / "tiny.yaml").write_text(TINY)
    settings = ["-s", "nodes=2", "-s", "algorithm=tree-allreduce", "-s", "transport.survive=true"]
    command = [sys.executable, "-m", "decentral", "train", "tiny.yaml", *settings, "--netlab", "2", "--out", "run"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100, env=environment())
    assert done.returncode == 0, done.stderr
    first, second = (file.read_bytes() for file in (tmp_path / "run" / "models").glob("node-*"))
    assert first == second
    assert json.loads((tmp_path / "run" / "comparison.json").read_text())["network"]["hosts"] == 2


@pytest.mark.parametrize(("how", "code"), [("interrupt", 130), ("kill a rank", 4)])
def test_a_job_in_a_lab_ends_with_the_same_exit_codes(tmp_path: Path, how: str, code: int) -> None:
    (tmp_path / "tiny.yaml").write_text(TINY)
    endless = ["-s", "nodes=2", "-s", "rounds=1000000", "--netlab", "2", "--out", "run", "--json"]
    command = [sys.executable, "-m", "decentral", "train", "tiny.yaml", *endless]
    streams = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    process = subprocess.Popen(command, cwd=tmp_path, env=environment(), start_new_session=True, **streams)
    try:
        metrics = tmp_path / "run" / "metrics.jsonl"
        while not metrics.exists() or len(metrics.read_text().splitlines()) < 2:
            assert process.poll() is None, process.communicate()
            time.sleep(0.05)
        (lab,) = list_children(process.pid)
        ranks = list_children(lab)
        assert len(ranks) == 2
        if how == "interrupt":
            process.send_signal(signal.SIGINT)
        else:
            os.kill(ranks[1], signal.SIGKILL)
        out, err = process.communicate(timeout=60)
    finally:
        process.kill()
        process.communicate()
    assert process.returncode == code, err
    assert json.loads(out)["exit_code"] == code
    assert "Traceback" not in err
    assert how == "interrupt" or "node 1 was terminated by SIGKILL" in err
    assert list_alive(ranks) == []


def environment() -> dict[str, str]:
    clean = {key: value for key, value in os.environ.items() if key not in ("RANK", "WORLD_SIZE")}
    return clean | {"OMP_NUM_THREADS": "1"}
