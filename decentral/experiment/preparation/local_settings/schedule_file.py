"""Reads a refined schedule of learning rates from the file that a method's `optimizer.schedule` names."""

import os
from dataclasses import replace
from pathlib import Path
from zlib import crc32

from decentral.config.rates import Refined
from decentral.config.resolved_methods import ResolvedMethod
from decentral.errors import ConfigError, locate_at


def read_schedule_file(method: ResolvedMethod, folder: Path) -> ResolvedMethod:
    """Return the method with its schedule's factors loaded from the file; unchanged if the schedule has no file.

    Args:
        folder: the experiment's folder, where relative paths start.

    Raises:
        ConfigError: the file is missing, or holds no schedule.
    """
    section = method.optimizer.schedule
    if not isinstance(section, Refined):
        return method
    from decentral.optim.schedules import Schedule  # other runs need not import the package's optimizers

    path = folder / os.path.expanduser(section.file)
    if not os.path.exists(path):
        remedy = "`decentral explain FILE --refine -s optimizer.schedule=linear` writes one"
        if os.path.exists(section.file):
            remedy = f"relative paths start in the experiment's folder, so give {os.path.abspath(section.file)}"
        raise ConfigError(f"found no file {path}; {remedy}", section.path)
    with locate_at(section.path):
        table = Schedule.load(path)
    checksum = crc32(repr(table.factors).encode())
    loaded = section.with_factors(table.interpolate, checksum)
    return replace(method, optimizer=method.optimizer.model_copy(update={"schedule": loaded}))
