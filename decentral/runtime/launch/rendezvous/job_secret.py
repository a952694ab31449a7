"""Require a secret for a job, make one, and keep it in a private file, so that later commands can use it."""

import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from decentral.errors import ConfigError
from decentral.runtime.launch.launchers.detection import SOCKET_VARIABLE
from decentral.runtime.launch.process_settings import use_environment
from decentral.runtime.transport.secret import MAKE_COMMAND, SECRET_VARIABLE, draw_secret, read_secret

MADE_VARIABLE = "DECENTRAL_SECRET_MADE"
"""Variable that is not empty if a job script has made the secret, so that the user does not know it."""


def has_common_secret(one_machine: bool) -> bool:
    """Whether `find_secret` gives all ranks the same secret. A rank's supervisor has made sure of that.

    Raises:
        ConfigError: the user's secret is too short.
    """
    return read_secret() is not None or one_machine or SOCKET_VARIABLE in os.environ


def require_secret(one_machine: bool) -> None:
    """Raise ConfigError if a job that other hosts are to reach at a port of ours has no secret."""
    if not has_common_secret(one_machine):
        raise ConfigError(
            f"found no {SECRET_VARIABLE}, but this job opens a port to other hosts; make one with {MAKE_COMMAND} and "
            f"export it on all hosts (mpirun also needs `-x {SECRET_VARIABLE}`), or for a job on one machine set "
            "MASTER_ADDR=127.0.0.1"
        )


def provide_secret() -> AbstractContextManager[None]:
    """Return a context in which child processes inherit a new secret, unless the user has given one."""
    return use_environment({} if read_secret() else {SECRET_VARIABLE: draw_secret()})


@contextmanager
def keep_secret(secret: str | None) -> Iterator[Path | None]:
    """Yield the path of a private file that holds `secret`, and remove it afterwards. Yield None for no secret."""
    if secret is None:
        yield None
        return
    runtime = os.environ.get("XDG_RUNTIME_DIR", "")  # batch jobs inherit the name, but not the folder
    parent = runtime if os.access(runtime, os.W_OK) else None
    with TemporaryDirectory(prefix="decentral-", dir=parent) as folder:
        path = Path(folder) / "secret"
        write_secret(path, secret)
        yield path


def write_secret(path: Path, secret: str) -> None:
    """Write a secret to a new file that only its owner can read."""
    path.touch(mode=0o600, exist_ok=False)
    path.write_text(secret, encoding="utf-8")


def read_kept_secret(path: Path | None) -> str:
    """Return the secret in a file, or an empty text if it cannot be read, as on another host or for another user."""
    try:
        return path.read_text(encoding="utf-8") if path else ""
    except (OSError, UnicodeDecodeError):
        return ""
