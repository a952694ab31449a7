"""Make a secret for one job, and keep it in a file that only its owner can read, so that later commands can use it."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from secrets import token_hex
from tempfile import TemporaryDirectory

from decentral.runtime.launch.process_settings import use_environment
from decentral.runtime.transport.authentication import SECRET_VARIABLE

MADE_VARIABLE = "DECENTRAL_SECRET_MADE"
"""Variable that is not empty if a job script has made the secret, so that the user does not know it."""


@contextmanager
def provide_secret() -> Iterator[str | None]:
    """Give the job a secret for the context, and yield it; yield None if the user has given one."""
    made_secret = None if os.environ.get(SECRET_VARIABLE) else token_hex(32)
    with use_environment({SECRET_VARIABLE: made_secret} if made_secret else {}):
        yield made_secret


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
