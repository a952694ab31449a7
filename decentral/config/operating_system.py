"""Refuses the one operating system on which no rank can run."""

import sys

from decentral.errors import ConfigError


def exit_on_windows() -> None:
    """End the process with one line on Windows. Call it before any import of `fcntl` or `resource`, which it lacks."""
    if sys.platform == "win32":
        sys.stderr.write("decentral: found Windows; required: Linux or macOS; install decentral in WSL 2\n")
        sys.exit(ConfigError.exit_code)
