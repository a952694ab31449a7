"""Start the command line in a process, and watch its ranks."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.data import datasets
from tests.support.forking.process_tree import list_children
from tests.support.ports import find_port

Process = subprocess.Popen[str]


def start(folder: Path, *arguments: str, **environment: str) -> Process:
    """`python -m decentral ARGUMENTS` in a folder, in a process group of its own."""
    clean = {key: value for key, value in os.environ.items() if key not in ("RANK", "WORLD_SIZE")}
    return subprocess.Popen(
        [sys.executable, "-m", "decentral", *arguments],
        cwd=folder,
        env=clean | {"OMP_NUM_THREADS": "1"} | environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )


def finished(folder: Path, *arguments: str) -> tuple[int, str, str]:
    """Exit code, stdout and stderr of a command that ends by itself."""
    process = start(folder, *arguments)
    out, err = process.communicate(timeout=150)
    return process.returncode, out, err


@contextmanager
def ranks(folder: Path, count: int, *arguments: str) -> Iterator[list[Process]]:
    """Ranks without a launcher, as a scheduler would start them: nobody ends the others when one dies."""
    where = {"WORLD_SIZE": str(count), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": find_port()}
    processes = [start(folder, *arguments, RANK=str(rank), **where) for rank in range(count)]
    try:
        yield processes
    finally:
        for process in processes:
            process.kill()
            process.communicate()


def wait_for(path: Path, lines: int, processes: Sequence[Process]) -> None:
    """Until a file has so many lines; fails where a process ends before."""
    while not path.exists() or len(path.read_text().splitlines()) < lines:
        for process in processes:
            assert process.poll() is None, process.communicate()
        time.sleep(0.05)


@contextmanager
def job(folder: Path, *arguments: str) -> Iterator[tuple[Process, list[int]]]:
    """A training job that would go on for ever, once it trains: our launcher, and its two ranks' process numbers."""
    process = start(folder, *arguments, "-s", "rounds=1000000", "-s", "nodes=2", "--out", "run")
    nodes: list[int] = []
    try:
        wait_for(folder / "run" / "metrics.jsonl", 2, [process])
        nodes = list_children(process.pid)
        assert len(nodes) == 2
        yield process, nodes
    finally:
        for pid in [process.pid, *nodes]:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        process.communicate()


def write_experiment_with_workers(folder: Path) -> None:
    """Write `small.yaml`: two nodes, each with a worker that loads samples with random transforms."""
    (folder / "sets.py").write_text(Path(datasets.__file__).read_text())
    settings = "nodes: 2, batch_size: 8, data: 'sets:load', workers: 1, model: linear, algorithm: dsgd, topology: ring"
    (folder / "small.yaml").write_text(f"{{name: small, {settings}}}")
