"""Warns if the optimizer M-FAC, which keeps a history of past gradients at each node, will take much memory."""

import warnings

from decentral.config import Optimizer
from decentral.experiment.tasks.optimizer import count_state_vectors, find_stepping_class
from decentral.experiment.tasks.task import Task
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.optim.mfac import MFAC

LARGE_BYTES = 4e9


def warn_of_large_history(section: Optimizer, local: TorchOptimizerFactory, task: Task, nodes: int) -> None:
    """Warn if the M-FAC optimizers of all nodes together take more than `LARGE_BYTES`.

    The limit is fixed, since the machines that will run the nodes are not known here.
    """
    if not issubclass(find_stepping_class(section)[1], MFAC):
        return
    node_bytes = count_state_vectors(local) * task.parameter_count * task.dtype.itemsize
    if nodes * node_bytes > LARGE_BYTES:
        warnings.warn(
            f"M-FAC takes {node_bytes / 1e9:.3g} GB per node and {nodes * node_bytes / 1e9:.3g} GB in total, in "
            "memory and in each checkpoint; lower `history` to reduce this",
            stacklevel=2,
        )
