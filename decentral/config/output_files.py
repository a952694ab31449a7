"""The one rule for files that a command writes outside its run folder: it replaces none unasked."""

import os
from pathlib import Path

from decentral.errors import ConfigError

_FORCE_OR_RENAME = "overwrite it with --force, or choose another file with -o"


def refuse_existing(path: Path, force: bool, remedy: str = _FORCE_OR_RENAME) -> None:
    """Raise ConfigError if something is at `path`, unless `force` is set. Call this before any long computation."""
    if os.path.lexists(path) and not force:
        raise ConfigError(f"{path} exists; {remedy}")
