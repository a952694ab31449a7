"""Sites in an experiment: the samples that a process holds, and methods that would need those of other nodes."""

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
from decentral.errors import ConfigError, LostNeighborError, MissingEnvironmentError
from decentral.experiment.training.task import Task
from decentral.interface.algorithm import Algorithm
from decentral.patches.torch_names import NormBase
from decentral.runtime.launch.world import World

if TYPE_CHECKING:
    from decentral.data.site_data import Sites


def load_own_site(experiment: Experiment, world: World) -> Data | None:
    """Load this rank's table, together with all other ranks; return None unless the data is local.

    Raises:
        ConfigError: at all ranks, if a table is absent or at fault, or they do not fit together.
    """
    if (sites := _open_sites(experiment)) is None:
        return None
    with warnings.catch_warnings():
        if world.rank and not world.returns:  # which is silent otherwise, but alone knows how its file was read
            warnings.simplefilter("always")
            for category in (ColumnNotice, UnitWarning):  # which are the same at all ranks
                warnings.simplefilter("ignore" if world.one_machine else "always", category)
            print_warnings()
        try:
            return sites.load_own(world.rank, world.gather_texts)
        except (ConfigError, MissingEnvironmentError) as error:
            if not world.returns:
                with suppress(LostNeighborError):  # ending now might take away what others have yet to read
                    world.gather_texts("sites/end", "")
            if not (world.transport.survive and (notes := getattr(error, "__notes__", None))):
                raise
            print_stderr(str(error))  # a supervisor tells all others the error with which its rank ends
            told = type(error)(notes[-1])
            told.echo = True
            raise told from None


def load_present_sites(experiment: Experiment) -> Data | None:
    """Load the tables that this machine has, for what does not train; return None unless the data is local."""
    return None if (sites := _open_sites(experiment)) is None else sites.load_present()


def _open_sites(experiment: Experiment) -> "Sites | None":
    if not (isinstance(section := experiment.data, TableFile) and section.is_local):
        return None
    dtype = getattr(torch, experiment.dtype)
    return open_sites(section, experiment.nodes, experiment.folder, dtype, experiment.targets)


def check_samples_stay(algorithm: Algorithm, task: Task, method: ResolvedMethod) -> None:
    """Raise ConfigError if the data is local, and a method needs a node's samples at another."""
    if not task.data.is_local:
        return
    name = method.algorithm.name
    at = method.algorithm.path
    if algorithm.has_idle_hub:
        problem = f"{name} deals the samples of its hub to the other nodes, and local data stays where it is"
        raise ConfigError(f"{problem}; use a method without a hub, such as ad-psgd", at)
    layers = [layer for layer in task.initial_model.modules() if isinstance(layer, NormBase)]
    if (algorithm.model_walks or algorithm.has_server) and any(layer.track_running_stats for layer in layers):
        problem = f"{name} computes running statistics on samples of all nodes, and local data stays where it is"
        raise ConfigError(f"{problem}; use GroupNorm or LayerNorm", ("model",))
