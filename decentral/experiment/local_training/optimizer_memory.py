"""Warns before M-FAC's gradients fill the memory."""

import warnings

from decentral.config import Optimizer
from decentral.experiment.training.optimizer import count_state_vectors, find_stepping_class
from decentral.experiment.training.task import Task
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.optim.mfac import MFAC

LARGE_BYTES = 4e9


def warn_of_large_history(section: Optimizer, local: TorchOptimizerFactory, task: Task, nodes: int) -> None:
    """Warn if all nodes' M-FAC together takes much memory; the machines that will run them are not known here."""
    if not issubclass(find_stepping_class(section)[1], MFAC):
        return
    each = count_state_vectors(local) * task.parameter_count * task.dtype.itemsize
    if nodes * each > LARGE_BYTES:
        warnings.warn(
            f"M-FAC takes {each / 1e9:.3g} GB at each node and {nodes * each / 1e9:.3g} GB in all, in memory and in "
            "each checkpoint; a lower `history` takes less",
            stacklevel=2,
        )
