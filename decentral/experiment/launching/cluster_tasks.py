"""What a job of `decentral launch` runs: its command, the experiment of each task, and their ranks."""

import warnings
from typing import NamedTuple

from decentral.config import Experiment
from decentral.config.loading import LoadedExperiment
from decentral.errors import ConfigError, Notice
from decentral.experiment.sweep.cells import list_cells


def choose_command(given: str, experiment: Experiment, options: tuple[str, ...]) -> str:
    """Return the command of the job, given the flags that only comparisons take."""
    if given not in ("", "train", "speedup", "sweep"):
        raise ConfigError(f"found --command {given}; required: train, speedup or sweep")
    if given == "train" and options:
        raise ConfigError(f"{options[0]} is for speedup and sweep; omit it, or give --command speedup")
    return given or ("sweep" if experiment.sweep else "speedup" if options else "train")


def list_experiments(loaded: LoadedExperiment, command: str, tune: bool) -> list[Experiment]:
    """Return the experiment of each task of the job."""
    experiments = [cell.experiment for cell in list_cells(loaded)] if command == "sweep" else [loaded.experiment]
    if tune and any(experiment.tune is None for experiment in experiments):
        raise ConfigError("found --tune without `tune:` in the file; add it, such as `tune: {trials: 8}`")
    return experiments


def warn_of_dropped_runs(experiment: Experiment, command: str) -> None:
    """Name what the file asks for, and the job does not run."""
    if experiment.sweep and command != "sweep":
        warnings.warn("the job ignores the file's sweep; --command sweep runs it", Notice, stacklevel=2)
    further = {
        "the methods in compare": experiment.compare,
        "the baselines": "baselines" in experiment.model_fields_set and experiment.baselines,
        f"seeds {', '.join(map(str, experiment.seeds[1:]))}": experiment.seeds[1:],
    }
    if command == "train" and (dropped := [words for words, given in further.items() if given]):
        text = f"the job trains one method at seed {experiment.seeds[0]}; --command speedup also runs "
        warnings.warn(text + " and ".join(dropped), Notice, stacklevel=2)


class RankCounts(NamedTuple):
    """The ranks that start with a job, and those of one node and of one host."""

    total: int
    of_node: int
    of_host: int


def count_ranks(experiment: Experiment, ranks_per_host: int | None) -> RankCounts:
    """Return the ranks that start with the job, and those of a node and of a host."""
    nodes = len(experiment.transport.list_starting_nodes(experiment.nodes))
    if experiment.ranks_per_node == "host":
        if ranks_per_host is None:
            raise ConfigError(
                "found ranks_per_node: host without --ranks-per-host; add that option, such as 8 for 8 GPUs"
            )
        return RankCounts(nodes * ranks_per_host, ranks_per_host, ranks_per_host)
    count = experiment.ranks_per_node
    if ranks_per_host is not None and ranks_per_host % count:
        raise ConfigError(
            f"found --ranks-per-host {ranks_per_host} for nodes of {count} ranks; give a multiple of `ranks_per_node`"
        )
    return RankCounts(nodes * count, count, ranks_per_host or count)
