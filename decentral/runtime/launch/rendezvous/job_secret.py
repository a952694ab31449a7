"""Hand on a secret that was made for one job, by a file that only its owner can read."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

MADE_VARIABLE = "DECENTRAL_SECRET_MADE"
"""Not empty if a job script has made the secret, so that the user does not know it."""


@contextmanager
def keep_secret(secret: str | None) -> Iterator[Path | None]:
    """Provide a file with a secret, if there is one, in a private folder that is removed at the end."""
    if secret is None:
        yield None
        return
    runtime = os.environ.get("XDG_RUNTIME_DIR", "")  # batch jobs inherit the name, but not the folder
    with TemporaryDirectory(prefix="decentral-", dir=runtime if os.access(runtime, os.W_OK) else None) as folder:
        path = Path(folder) / "secret"
        write_secret(path, secret)
        yield path


def write_secret(path: Path, secret: str) -> None:
    """Create a file that only its owner can read."""
    path.touch(mode=0o600, exist_ok=False)
    path.write_text(secret, encoding="utf-8")


def read_kept_secret(path: Path | None) -> str:
    """Return the secret in a file; an empty text on another host, or for another user."""
    try:
        return path.read_text(encoding="utf-8") if path else ""
    except (OSError, UnicodeDecodeError):
        return ""
