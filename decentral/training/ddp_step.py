"""One round of an ordinary PyTorch loop, as the DDP baseline and its benchmarks run it."""

from contextlib import ExitStack

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from decentral.data.minibatches import Minibatches
from decentral.nn.sparse_training import SparseTraining
from decentral.training.task import Task


class DDPStep:
    """Trains a model with the loss, precision, regularizers and sparsity of a task.

    Args:
        model: a DistributedDataParallel around a copy of the task's initial model.
        every: number of minibatches whose mean gradient takes a step; DDP averages it over the ranks only then.
    """

    def __init__(
        self, task: Task, model: nn.Module, optimizer: Optimizer, batches: Minibatches, every: int = 1
    ) -> None:
        self._task, self._model, self._optimizer, self._batches, self._every = task, model, optimizer, batches, every
        self._module = model.get_submodule("module")
        self._penalty = task.regularize(self._module)
        self._sparse = None if task.sparsity is None else SparseTraining(self._module, optimizer, task.sparsity)

    def __call__(self, round: int) -> Tensor:
        """Train on the minibatch of this number, from 0, and return its loss `()`."""
        precision, is_last = self._task.precision, (round + 1) % self._every == 0
        if round % self._every == 0:
            self._optimizer.zero_grad()
        penalty = self._penalty() if self._penalty else None  # of the dense weights
        with ExitStack() as contexts:
            if not is_last:
                contexts.enter_context(self._model.no_sync())  # type: ignore[operator]
            if self._sparse is not None:
                contexts.enter_context(self._sparse.training())
            inputs, targets = self._batches.next()  # batches that adapt measure the sparse model here
            with precision.autocast(inputs.device):
                loss = self._task.data.loss(self._model(inputs), targets)
            precision.run_backward(loss if penalty is None else loss + penalty)
        if is_last:
            gradients = [parameter.grad for parameter in self._model.parameters() if parameter.grad is not None]
            precision.unscale_(gradients)
            if self._every > 1:
                torch._foreach_div_(gradients, self._every)
            self._optimizer.step()
        return loss

    def deploy(self) -> None:
        """Replace the dense weights by those of the deployed model, after the last round."""
        if self._sparse is not None:
            with self._sparse.deployed():
                deployed = self._module.state_dict()
            self._module.load_state_dict(deployed)
