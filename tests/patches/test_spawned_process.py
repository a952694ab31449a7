"""multiprocessing still sets its flag while a worker imports the main script, which `decentral.init` needs."""

import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
from multiprocessing import get_context
from decentral.patches.spawned_process import is_worker_importing_script

def report():
    print(is_worker_importing_script(), flush=True)

report()
if __name__ == "__main__":
    worker = get_context("spawn").Process(target=report)
    worker.start()
    worker.join()
"""


@pytest.mark.processes
@pytest.mark.unforked
def test_only_the_import_in_the_worker_counts(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    done = subprocess.run([sys.executable, str(script)], capture_output=True, text=True, timeout=100)
    assert done.stdout.split() == ["False", "True", "False"], done.stderr


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.unforked
def test_a_worker_does_not_join_the_job_as_a_second_rank(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(f"import decentral\ndecentral.init()\n{SCRIPT}")
    done = subprocess.run([sys.executable, str(script)], capture_output=True, text=True, timeout=100)
    assert "found decentral.init() in a worker process" in done.stderr
