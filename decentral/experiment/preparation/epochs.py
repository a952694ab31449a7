"""Counts the training samples of an experiment whose lengths are given in epochs; see `config/epochs.py`."""

import warnings

from decentral.config import Experiment, OwnCode, TableFile
from decentral.config.data import Columns
from decentral.errors import ConfigError
from decentral.experiment.tasks.task import load_experiment_data


def count_training_samples(experiment: Experiment) -> int:
    """Load an experiment's data, and return the number of samples that are dealt to the nodes.

    Raises:
        ConfigError: the data cannot be loaded, is a stream, or is local to each node.
    """
    section = experiment.data
    remedy = "give all lengths in rounds"
    if isinstance(section, TableFile) and section.is_local:
        raise ConfigError(f"found epochs, but each node knows only the length of its own table; {remedy}", section.path)
    if isinstance(section, Columns | OwnCode):  # the file may be that of a stored run, which is not known yet
        experiment = experiment.model_copy(update={"data": section.as_predating_checks()})
    with warnings.catch_warnings(action="ignore"):  # the run loads the data again, and checks it then
        data = load_experiment_data(experiment, experiment.seeds[0])
    if data.stream is not None:
        raise ConfigError(f"found epochs, but {section.name} is a stream, without a length; {remedy}", section.path)
    return len(data.train_targets) - (experiment.unlabeled or 0)
