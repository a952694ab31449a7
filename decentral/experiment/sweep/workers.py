"""Runs the cells of a sweep as processes of this machine, each on cores and GPUs that no other cell has."""

import os
import subprocess
from collections.abc import Generator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from time import sleep

import torch

from decentral.config import Experiment
from decentral.errors import ConfigError
from decentral.runtime.launch.process_settings import bind_to_parent, interrupt_sessions

_LOOK_EVERY_S = 0.05


@dataclass
class Devices:
    """Numbers of cores, and the names that GPUs have in CUDA_VISIBLE_DEVICES."""

    cores: list[int] = field(default_factory=list)
    gpus: list[str] = field(default_factory=list)

    @classmethod
    def find(cls, cores: int | None, gpus: Sequence[int] | None) -> "Devices":
        """Return so many of this process's cores, and these of its GPUs; by default all.

        Raises:
            ConfigError: this process does not have them.
        """
        own_cores = sorted(os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else range(os.cpu_count() or 1))
        if cores is not None and not 0 < cores <= len(own_cores):
            raise ConfigError(f"found {cores} cores; required: 1 to {len(own_cores)}, which this process may use")
        count = torch.cuda.device_count()
        visible = os.environ.get("CUDA_VISIBLE_DEVICES")
        own_gpus = (visible.split(",") if visible else [*map(str, range(count))])[:count]
        if absent := [number for number in gpus or () if not 0 <= number < count]:
            raise ConfigError(f"found GPU {absent[0]}, but torch sees {count} GPUs here; omit that GPU")
        return cls(own_cores[:cores], own_gpus if gpus is None else [own_gpus[number] for number in sorted({*gpus})])

    def take(self, cores: int, gpus: int) -> "Devices | None":
        """Remove and return so many devices; None if there are too few."""
        if cores > len(self.cores) or gpus > len(self.gpus):
            return None
        taken = Devices(self.cores[:cores], self.gpus[:gpus])
        del self.cores[:cores], self.gpus[:gpus]
        return taken

    def give_back(self, taken: "Devices") -> None:
        """Add devices that `take` has returned."""
        self.cores += taken.cores
        self.gpus += taken.gpus


@dataclass(frozen=True)
class Work:
    """A command, the file for its output, and the cores and GPUs that it would use."""

    command: Sequence[str]
    log: Path
    cores: int
    gpus: int


def count_devices(experiment: Experiment, simulated: bool) -> tuple[int, int]:
    """Return the cores and the GPUs that an experiment's comparison can keep busy."""
    ranks_per_node = experiment.ranks_per_node if isinstance(experiment.ranks_per_node, int) else 1
    processes = 1 if simulated else experiment.nodes * ranks_per_node
    uses_gpus = experiment.device in ("cuda", "auto")
    return processes * (experiment.threads + experiment.workers), processes if uses_gpus else 0


def run_all(works: Sequence[Work], devices: Devices) -> Generator[tuple[int, int], None, None]:
    """Run commands side by side, and yield the index and the exit code of each as it ends.

    A command that would use more devices than there are gets all. Closing the iterator ends those that still run.
    """
    free = Devices([*devices.cores], [*devices.gpus])
    waiting = dict(enumerate(works))
    running: dict[int, tuple[subprocess.Popen[bytes], Devices]] = {}
    try:
        while waiting or running:
            for index, work in [*waiting.items()]:
                taken = free.take(min(work.cores, len(devices.cores)), min(work.gpus, len(devices.gpus)))
                if taken is not None:
                    running[index] = _start(waiting.pop(index), taken), taken
            sleep(_LOOK_EVERY_S)
            for index, (process, taken) in [*running.items()]:
                if (code := process.poll()) is not None:
                    del running[index]
                    free.give_back(taken)
                    yield index, code
    finally:
        interrupt_sessions([process for process, _ in running.values()])


def _start(work: Work, devices: Devices) -> "subprocess.Popen[bytes]":
    variables = os.environ | ({"CUDA_VISIBLE_DEVICES": ",".join(devices.gpus)} if devices.gpus else {})
    with work.log.open("ab") as log:
        process = subprocess.Popen(
            bind_to_parent(work.command),
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env=variables,
            start_new_session=True,
        )
    if hasattr(os, "sched_setaffinity"):
        with suppress(ProcessLookupError):
            os.sched_setaffinity(process.pid, devices.cores)
    return process
