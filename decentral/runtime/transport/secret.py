"""Where a job's secret comes from: a variable that the user sets, or on one machine a file that only the user can read.

The file is made at its first use, and serves all jobs of the user on this machine. So their ranks need not agree on
anything first, and `decentral status` finds it too. This module does not import torch.
"""

import os
from contextlib import suppress
from pathlib import Path
from secrets import token_hex
from tempfile import NamedTemporaryFile, gettempdir

from decentral.errors import ConfigError, MissingEnvironmentError

SECRET_VARIABLE = "DECENTRAL_SECRET"
"""Variable with the job's secret, the same for all ranks."""
LEAST_SECRET_BYTES = 16
"""A shorter secret is refused. So many random hexadecimal digits have 64 bits."""
MAKE_COMMAND = "`openssl rand -hex 32`"
_OF_OTHERS = 0o077  # the permissions of a file's group, and of everybody


def draw_secret() -> str:
    """Return a new secret of 256 random bits."""
    return token_hex(32)


def read_secret() -> bytes | None:
    """Return the secret in `SECRET_VARIABLE`; None if there is none.

    Raises:
        ConfigError: the secret is short enough to be guessed. The message does not tell its length.
    """
    secret = os.fsencode(os.environ.get(SECRET_VARIABLE, ""))
    if 0 < len(secret) < LEAST_SECRET_BYTES:
        raise ConfigError(
            f"{SECRET_VARIABLE} has fewer than {LEAST_SECRET_BYTES} characters, so it can be guessed; set it to the "
            f"output of {MAKE_COMMAND}, the same on all hosts"
        )
    return secret or None


def find_secret() -> bytes:
    """Return the secret in `SECRET_VARIABLE`, or else the user's own on this machine.

    Raises:
        ConfigError: the variable's secret is too short.
        MissingEnvironmentError: there is no place for a file that only the user can read.
    """
    if (secret := read_secret()) is not None:
        return secret
    paths = _list_places()
    for path in paths:
        with suppress(OSError):  # containers often have a home folder that is missing or read-only
            if not path.exists():
                _create_file(path)
            if (secret := _read_private_file(path)) is not None:
                return secret
    raise MissingEnvironmentError(
        f"cannot keep a secret that only you can read in {' or '.join(map(str, paths))}; set {SECRET_VARIABLE} to the "
        f"output of {MAKE_COMMAND}"
    )


def _list_places() -> list[Path]:
    """Return the paths that the user's secret may have, the preferred one first."""
    in_home = Path(os.path.expanduser("~/.local/state/decentral/secret"))
    temporary = Path(gettempdir(), f"decentral-{os.geteuid()}.secret")
    return [in_home, temporary] if in_home.is_absolute() else [temporary]


def _create_file(path: Path) -> None:
    """Write a new secret. Of several processes that do so at once the first wins, and none sees a part of the file."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with NamedTemporaryFile(dir=path.parent, prefix="decentral-") as file, suppress(FileExistsError):
        file.write(draw_secret().encode())
        file.flush()
        os.fsync(file.fileno())
        os.link(file.name, path)


def _read_private_file(path: Path) -> bytes | None:
    """Return the secret in a file; None if it is too short, or if another user may have read or written it."""
    with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        status = os.fstat(file.fileno())
        if status.st_uid != os.geteuid() or status.st_mode & _OF_OTHERS:
            return None
        secret = file.read().strip()
    return secret if len(secret) >= LEAST_SECRET_BYTES else None


def describe_mismatch(*, job_has_variable: bool) -> str:
    """Say how this process's secret differs from the job's. The words complete the sentence `it has ...`."""
    if read_secret() is None:
        return "no secret, but the job has one"
    return "a different secret than the job" if job_has_variable else "a secret, but the job was started without one"
