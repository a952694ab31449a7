"""Runs an objective's module as an ordinary PyTorch loop does, so that torch's DDP can average its gradients."""

from contextlib import nullcontext

from torch import Tensor, nn
from torch.optim import Optimizer

from decentral.experiment.training.objective import Objective
from decentral.interface.local_problem import ScaledGradient
from decentral.nn.sparse_training import SparseTraining
from decentral.runtime.ddp.ddp_node import BackwardPass
from decentral.runtime.transport.gpu.devices import seed_generators
from decentral.runtime.transport.groups.node_ranks import NodeRanks


class ModulePasses:
    """Runs forward pass, backward pass and optimizer step, with the gradients in the parameters' `grad`.

    Args:
        objective: gives the module, minibatches, loss, precision, regularizers and sparsity.
        optimizer: optimizes the parameters of the objective's module.
        ranks: the ranks of the node, which divide each minibatch; by default the node has one.
    """

    def __init__(self, objective: Objective, optimizer: Optimizer, ranks: NodeRanks | None = None) -> None:
        self._objective = objective
        self._optimizer = optimizer
        self._ranks = ranks or NodeRanks()
        sparsity = objective.sparsity
        self._sparse = None if sparsity is None else SparseTraining(objective.module, optimizer, sparsity.rule)

    def run(self, model: nn.Module) -> BackwardPass:
        """Add the gradients of the next minibatch to the parameters' `grad`.

        `model` is the DDP wrapper of the objective's module. The result holds the loss and a function that steps the
        optimizer.
        """
        inputs, targets, seed = self._objective.next_batch()
        # Dropout draws from torch's global generator. A single rank draws what the simulator does.
        seed_generators(inputs.device, seed ^ self._ranks.index)
        return BackwardPass(self.backpropagate(model, inputs, targets), self._step_optimizer)

    def backpropagate(self, model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
        """Add the gradients of this rank's slice of a minibatch to the parameters' `grad`, and return its loss `()`.

        Both are weighted by the slice's size, so that their mean over the ranks is that of the whole minibatch.
        """
        objective = self._objective
        precision = objective.precision
        inputs, targets, weight = self._slice(inputs, targets)
        penalty = objective.penalty() if objective.penalty else None  # before sparsity masks the weights
        with nullcontext() if self._sparse is None else self._sparse.training():
            if objective.adaptive_batches is not None:
                objective.adaptive_batches.observe(objective.module)
            with precision.autocast(inputs.device):
                loss = objective.loss(model(inputs), targets)
            if weight != 1:
                loss = loss * weight
            precision.run_backward(loss if penalty is None else loss + penalty)
        return loss.detach()

    def _slice(self, inputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor, float]:
        """Return this rank's samples and their weight. With fewer samples than ranks, each rank takes all."""
        ranks = self._ranks
        if not 1 < ranks.size <= len(targets):
            return inputs, targets, 1
        own_targets = targets.tensor_split(ranks.size)[ranks.index]
        return inputs.tensor_split(ranks.size)[ranks.index], own_targets, len(own_targets) * ranks.size / len(targets)

    def clip_gradients(self) -> ScaledGradient | None:
        """Undo the scale of the loss, and apply `max_grad_norm`; return the gradients if there is such a limit."""
        objective = self._objective
        limit = objective.max_grad_norm
        if limit is None and objective.precision.loss_scale == 1:
            return None
        gradients = [parameter.grad for parameter in objective.module.parameters() if parameter.grad is not None]
        objective.precision.unscale_(gradients)
        if limit is None:
            return None
        norm = nn.utils.clip_grad_norm_(objective.module.parameters(), limit)
        return ScaledGradient(gradients, ((norm + 1e-6) / limit).clamp_(min=1))

    def _step_optimizer(self) -> None:
        self.clip_gradients()
        self._optimizer.step()
        self._optimizer.zero_grad()
