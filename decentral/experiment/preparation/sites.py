"""Loads an experiment's local data, and refuses methods that would need the samples of another node.

With local data, each node is a site with a table of its own, which no other node reads.
"""

import warnings
from contextlib import suppress
from typing import TYPE_CHECKING

import torch

from decentral.config import Experiment, TableFile
from decentral.config.notices import print_stderr, print_warnings
from decentral.config.resolved_methods import ResolvedMethod
from decentral.data.dataset import Data
from decentral.data.encoding import ColumnNotice, UnitWarning
from decentral.data.loading import open_sites
from decentral.data.split_checks import check_split
from decentral.errors import ConfigError, LostNeighborError, MissingEnvironmentError
from decentral.experiment.preparation.privacy_leaks import SITES, protects_own_data
from decentral.experiment.tasks.task import Task
from decentral.interface.algorithm import Algorithm
from decentral.patches.torch_names import NormBase
from decentral.runtime.launch.world import World

if TYPE_CHECKING:
    from decentral.data.site_data import Sites


def has_local_data(experiment: Experiment) -> bool:
    """Return whether each node has a table of its own, which no other node may read."""
    return isinstance(experiment.data, TableFile) and experiment.data.is_local


def load_own_site(experiment: Experiment, world: World) -> Data | None:
    """Load this rank's table, or return None if the data is not local. All ranks call this together.

    Raises:
        ConfigError: on all ranks, if a table is missing or invalid, or the tables do not fit together.
    """
    if (sites := _open_sites(experiment)) is None:
        return None
    if protects_own_data(experiment):  # before the first sum is sent
        raise SITES.to_error()
    with warnings.catch_warnings():
        # Ranks other than 0 usually print no warnings, but only they know how their own files were read.
        if world.rank != 0 and not world.returns:
            warnings.simplefilter("always")
            for category in (ColumnNotice, UnitWarning):  # these warnings are the same on all ranks
                warnings.simplefilter("ignore" if world.one_machine else "always", category)
            print_warnings()
        try:
            data = sites.load_own(world.rank, world.gather_texts)
            _check_all_splits(data, experiment, world)
        except (ConfigError, MissingEnvironmentError) as error:
            if not world.returns:
                # Wait for the other ranks: exiting now might take away texts that they have yet to read.
                with suppress(LostNeighborError):
                    world.meet("sites/end")
            notes = getattr(error, "__notes__", None)
            if not world.transport.survive or not notes:
                raise
            # A supervisor sends its rank's last error to all other nodes, and this error may quote a value of the
            # table. So print it here, and raise only its note, which says what other nodes may learn.
            print_stderr(str(error))
            public_error = type(error)(notes[-1])
            public_error.echo = True
            raise public_error from None
    return data


def _check_all_splits(data: Data, experiment: Experiment, world: World) -> None:
    """Raise ConfigError on all ranks if the test samples of any site are refused, so that none waits for that site."""
    refusal = ""
    try:
        with warnings.catch_warnings(action="ignore"):  # the run's task gives the same warnings
            check_split(data, experiment)
    except ConfigError as error:
        refusal = str(error)
    for node, text in enumerate(world.gather_texts("sites/split", refusal)):
        if text:
            raise ConfigError(f"at node {node}, {text}", experiment.data.path)


def load_present_sites(experiment: Experiment) -> Data | None:
    """Load the tables on this machine, for commands that do not train; return None if the data is not local."""
    sites = _open_sites(experiment)
    return None if sites is None else sites.load_present()


def _open_sites(experiment: Experiment) -> "Sites | None":
    if not has_local_data(experiment):
        return None
    section = experiment.data
    assert isinstance(section, TableFile)
    dtype = getattr(torch, experiment.dtype)
    return open_sites(section, experiment.nodes, experiment.folder, dtype, experiment.targets)


def check_samples_stay(algorithm: Algorithm, task: Task, method: ResolvedMethod) -> None:
    """Raise ConfigError if the data is local, but the method needs one node's samples on another node."""
    if not task.data.is_local:
        return
    name = method.algorithm.name
    at = method.algorithm.path
    if algorithm.has_idle_hub:
        problem = (
            f"{name} distributes the parameter server's samples to the other nodes, but local data cannot leave its "
            "node"
        )
        raise ConfigError(f"{problem}; use a method without a parameter server, such as ad-psgd", at)
    layers = [layer for layer in task.initial_model.modules() if isinstance(layer, NormBase)]
    if (algorithm.model_walks or algorithm.has_server) and any(layer.track_running_stats for layer in layers):
        problem = f"{name} computes running statistics on samples of all nodes, but local data cannot leave its node"
        raise ConfigError(f"{problem}; use GroupNorm or LayerNorm", ("model",))
