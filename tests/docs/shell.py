"""Type the commands of a page, as its reader would."""

import os
import re
import subprocess
import sys
from pathlib import Path

from tests.docs.pages import ROOT
from tests.support.mpirun import environment
from tests.support.ports import find_port

BLOCK = re.compile(
    r"^(?:<!-- ([^\n]*) -->\n)?```(\w+)\n(.*?)^```\n(?:\n```text\n(decentral: .*?)^```)?", re.DOTALL | re.MULTILINE
)


def copy_checkout(folder: Path) -> None:
    """Link what lies in a checkout, and the virtual environment of this process."""
    for entry in ROOT.iterdir():
        if entry.name not in {".git", ".venv", "runs", "bench"}:
            (folder / entry.name).symlink_to(entry)
    (folder / ".venv").symlink_to(sys.prefix)


def type_commands(commands: str, folder: Path) -> subprocess.CompletedProcess[str]:
    """Run them in bash, which stops at the first that fails. The manual's port becomes a free one."""
    commands = commands.replace("--master-port 29500", f"--master-port {find_port()}")
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    return subprocess.run(
        ["bash", "-e", "-c", commands],
        cwd=folder,
        env={**environment(), "PATH": path},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
