"""Guards the models that accelerate or Fabric has prepared without DDP, which ranks train alone unless wrapped.

Under DDP a script need not prepare its optimizer, or even have one. Gossip happens in the steps of a wrapped optimizer,
and a script cannot be handed one that it has not asked for. A wrapped model has the guards of `decentral.wrap`.
"""

import warnings
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from decentral.errors import ConfigError, find_stack_level
from decentral.integrations.loop import api, job
from decentral.integrations.loop.watch.first_backward import FirstBackward
from decentral.integrations.loop.watch.step_guard import STEP_CHECKS
from decentral.patches.trainer_methods import wrap_method


def guard_prepared_models(accelerator: Any, remedy: str) -> None:
    """Guard the models that an accelerator prepares from now on; `remedy` is as for `PreparedModels`."""
    wrap_method(accelerator, "prepare_model", PreparedModels(remedy).prepare)


class PreparedModels:
    """Keeps ranks from training a prepared model alone, without a word. The caller keeps this object alive.

    A step of an optimizer on such a model raises ConfigError. Gradients alone get a warning, since the model may only
    pass them on. So does a step after `decentral.unwrap`, with which a script may adapt the model to each node.

    Args:
        remedy: what the messages tell the user to do.
    """

    def __init__(self, remedy: str) -> None:
        self._remedy = remedy
        self._models = WeakKeyDictionary[nn.Module, None]()  # an ordered set
        self._once_wrapped = WeakSet[nn.Module]()

    def prepare(self, prepare_model: Any, model: nn.Module, *positional: Any, **named: Any) -> Any:
        """Call the accelerator's `prepare_model`, and guard the model unless that has put it into DDP."""
        prepared = prepare_model(model, *positional, **named)
        if not any(isinstance(module, DistributedDataParallel) for module in prepared.modules()):
            self.add(model)
        return prepared

    def add(self, model: nn.Module) -> None:
        """Note a prepared model, and guard it if the job has several ranks."""
        if model not in self._models and job.get_session().world.job.size > 1:
            STEP_CHECKS.add(self.check_step)
            parameters = (parameter for parameter in model.parameters() if not is_lazy(parameter))
            FirstBackward(parameters, partial(self._check_gradients, ref(model)))
        self._models[model] = None

    def list_models(self) -> list[nn.Module]:
        """Return the prepared models that still exist, in the order in which they were added."""
        return [*self._models]

    def _check_gradients(self, reference: ref[nn.Module]) -> None:
        model = reference()
        if model is not None and not _is_exchanged(model):
            warnings.warn(
                f"the prepared {type(model).__name__} gets gradients, but nodes do not exchange it; if it is trained, "
                f"{self._remedy}; otherwise call its requires_grad_(False)",
                stacklevel=find_stack_level(),
            )

    def check_step(self, optimizer: Optimizer) -> None:
        """Refuse or warn if the optimizer is about to change a prepared model that is not wrapped."""
        for model in self.list_models():
            if _is_exchanged(model):
                self._once_wrapped.add(model)
            elif _is_trained(model, optimizer):
                message = (
                    f"found a step of {type(optimizer).__name__} on the prepared {type(model).__name__}, which nodes "
                    f"do not exchange, so that each rank trains it alone; {self._remedy}"
                )
                if model not in self._once_wrapped:
                    raise ConfigError(message)
                del self._models[model]
                warnings.warn(message, stacklevel=find_stack_level())


def _is_exchanged(model: nn.Module) -> bool:
    """Return whether a model is wrapped, or is a part or a compiled form of a wrapped one."""
    return bool(api.list_wrapped(model)) or (job.has_session() and job.get_session().exchanges_part_of(model))


def _is_trained(model: nn.Module, optimizer: Optimizer) -> bool:
    stepped = {parameter for group in optimizer.param_groups for parameter in group["params"]}
    return any(parameter in stepped and parameter.grad is not None for parameter in model.parameters())
