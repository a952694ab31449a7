"""Start a script under each launcher."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support import mpirun

PATIENCE_S = 300
SUPERVISE = ("-m", "decentral", "supervise")
SUPERVISE_BRIEFLY = (
    "-c",
    "from decentral.cli.main import run; from decentral.runtime.launch.supervision import independent_ranks; "
    "independent_ranks.END_S = 1; run()",
    "supervise",
)
"""It ends a frozen rank one second after the others have finished, and not half a minute."""
TORCHRUN = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "3")
LAUNCHERS = {
    "alone": [sys.executable, *SUPERVISE, "--nproc", "3"],
    "two ranks": [sys.executable, *SUPERVISE, "--nproc", "2"],
    "briefly": [sys.executable, *SUPERVISE_BRIEFLY, "--nproc", "3"],
    "torchrun": [*TORCHRUN, *SUPERVISE],
    "mpirun": mpirun.command(3, *SUPERVISE),
}


@contextmanager
def start(folder: Path, *command: object) -> Iterator["subprocess.Popen[bytes]"]:
    """Run a job within the context, with its output in the file `log`."""
    with (folder / "log").open("w") as log:
        job = subprocess.Popen([*map(str, command)], cwd=folder, env=mpirun.environment(), stdout=log, stderr=log)
    try:
        yield job
    finally:
        job.kill()
        job.wait()


def run(folder: Path, *command: object) -> tuple[int, str]:
    with start(folder, *command) as job:
        return job.wait(PATIENCE_S), (folder / "log").read_text()
