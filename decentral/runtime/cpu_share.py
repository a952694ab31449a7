"""Limits a process to a share of one core, by a Linux control group (cgroup) with a CPU quota.

The `cpu` controller exists in version 1 or version 2 of cgroups. The new group is made inside the process's own group
(version 1) or beside it (version 2, in which a group with processes cannot have subgroups with controllers). It is
removed when the process has left; the empty group of a killed process is removed by the next process.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from decentral.errors import MissingEnvironmentError

PERIOD_US = 50_000
"""Length of a quota period. It is made longer if the quota in it would be below `LEAST_QUOTA_US`."""
LEAST_QUOTA_US = 1_000
"""The smallest quota that the kernel accepts."""

_GROUP_PREFIX = "decentral-"
_PROC = Path("/proc")


class CgroupLocation(NamedTuple):
    """Where this process is in the tree of cgroups."""

    version: int  # of cgroups, 1 or 2
    own: Path  # folder of this process's group
    parent: Path  # folder of the group in which a new group can be made

    @classmethod
    def detect(cls, proc: Path = _PROC) -> "CgroupLocation":
        """Find this process's group, with `proc` as the proc file system.

        Raises:
            OSError: not on Linux.
            LookupError: no cgroups with the cpu controller are mounted.
        """
        paths: dict[str, str] = {}  # of this process's group, by controller; version 2 has the one controller ""
        for line in (proc / "self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)  # a path may contain ":"
            paths |= dict.fromkeys(controllers.split(","), path)
        for line in (proc / "self/mounts").read_text().splitlines():
            _, folder, kind, options, *_ = line.split()
            mount = Path(folder)
            if kind == "cgroup" and "cpu" in options.split(","):
                own = _group_folder(mount, paths["cpu"])
                return cls(1, own, own)
            if kind == "cgroup2" and "cpu" in (mount / "cgroup.controllers").read_text().split():
                own = _group_folder(mount, paths[""])
                return cls(2, own, own if own == mount else own.parent)
        raise LookupError("no cgroups with the cpu controller are mounted")

    def set_quota(self, group: Path, share: float) -> None:
        """Limit a group to `share` of one core."""
        period_us = max(PERIOD_US, round(LEAST_QUOTA_US / share))
        quota_us = round(share * period_us)
        if self.version == 1:
            (group / "cpu.cfs_period_us").write_text(str(period_us))
            (group / "cpu.cfs_quota_us").write_text(str(quota_us))
        else:
            (group / "cpu.max").write_text(f"{quota_us} {period_us}")


def _group_folder(mount: Path, path: str) -> Path:
    """Return a group's folder, or the mount point if the group lies outside of the mount, as in a container."""
    inside = mount / path.lstrip("/")
    return inside if ".." not in inside.parts and inside.is_dir() else mount


@contextmanager
def create_cgroup(share: float, proc: Path = _PROC) -> Iterator[tuple[Path, Path]]:
    """Create a group limited to `share` of one core. Yield its folder, and the folder of this process's group.

    Raises:
        MissingEnvironmentError: no group can be created.
    """
    with _explain_errors(share):
        location = CgroupLocation.detect(proc)
        _remove_stale_groups(location.parent, proc)
        group = location.parent / f"{_GROUP_PREFIX}{os.getpid()}"
        if location.version == 2:
            (location.parent / "cgroup.subtree_control").write_text("+cpu")
        group.mkdir(exist_ok=True)
    try:
        with _explain_errors(share):
            location.set_quota(group, share)
        yield group, location.own
    finally:
        with suppress(OSError):  # a child process may still be in the group
            group.rmdir()


@contextmanager
def limit_cpu(share: float, proc: Path = _PROC) -> Iterator[None]:
    """Limit this process, with all its threads, to `share` of one core within the context.

    Raises:
        MissingEnvironmentError: the limit cannot be set.
    """
    with create_cgroup(share, proc) as (group, previous_group):
        _join_group(group, share)
        try:
            yield
        finally:
            _join_group(previous_group, share)


def _join_group(group: Path, share: float) -> None:
    with _explain_errors(share):
        (group / "cgroup.procs").write_text(str(os.getpid()))


def _remove_stale_groups(parent: Path, proc: Path) -> None:
    """Remove the groups of processes that no longer exist."""
    for group in parent.glob(f"{_GROUP_PREFIX}*"):
        if not (proc / group.name.removeprefix(_GROUP_PREFIX)).exists():
            with suppress(OSError):
                group.rmdir()


@contextmanager
def _explain_errors(share: float) -> Iterator[None]:
    """Turn an error of cgroups within the context into a MissingEnvironmentError with advice."""
    try:
        yield
    except (OSError, LookupError) as error:
        raise MissingEnvironmentError(
            f"cannot limit a process to {share:g} of a core: {error}; required: writable Linux control groups "
            f"(cgroups) with the cpu controller, usually as root; use slowdown: {1 / share:g}, or run the process in a "
            f"container of its own (docker run --cpus {share:g})"
        ) from error
