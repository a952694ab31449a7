"""Refuses steps of other optimizers on a wrapped model, which would train the node alone, without the algorithm."""

import warnings
from collections.abc import Callable
from threading import Lock
from typing import Any
from weakref import WeakMethod

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from decentral.errors import ConfigError, find_stack_level
from decentral.integrations.loop.model.flat_model import FlatModel
from decentral.integrations.loop.optimizer import GossipOptimizer
from decentral.integrations.loop.optimizers.inner_optimizers import list_nested_optimizers


class StepGuard:
    """Checks every optimizer of the process before it steps: only `optimizer` may change the trained parameters."""

    def __init__(self, model: FlatModel, optimizer: GossipOptimizer, nodes: int) -> None:
        self._model = model
        self._optimizer = optimizer
        self._is_one_of_many = nodes > 1
        self._frozen = {key for key, (_, parameter) in model.left_out.items() if not parameter.requires_grad}
        _HOOK.add(self._check)

    def remove(self) -> None:
        _HOOK.discard(self._check)

    def _check(self, optimizer: Optimizer) -> None:
        """Raise ConfigError if a step of `optimizer` would change the model outside of a round."""
        own = self._optimizer
        if optimizer is own or own.is_stepping_locally or getattr(optimizer, "has_ended", False):  # which says so
            return
        parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        shared = self._model.count_trained(parameters)
        name = type(optimizer).__name__
        if not shared and self._is_one_of_many:
            self._warn_of_unfrozen(parameters, name)
        if not shared or own in list_nested_optimizers(optimizer):
            return
        usage = "model, optimizer = decentral.wrap(model, optimizer)"
        if optimizer in list_nested_optimizers(own.inner)[1:]:
            raise ConfigError(
                f"found a step of the {name} within the wrapped {type(own.inner).__name__}, with which this node would "
                "train alone; call step() of the wrapped optimizer, with a closure if it needs two gradients"
            )
        if optimizer is own.inner:
            raise ConfigError(
                f"found a step of the {name} that was given to decentral.wrap, with which this node would train alone; "
                f"step the optimizer that it returned: {usage}"
            )
        raise ConfigError(
            f"found a step of another optimizer, {name}, over {shared} parameters of a wrapped model, with which this "
            f"node would train alone; give decentral.wrap that optimizer, and step the one that it returns: {usage}"
        )

    def _warn_of_unfrozen(self, parameters: list[Tensor], name: str) -> None:
        unfrozen = [id(each) for each in parameters if id(each) in self._frozen and each.grad is not None]
        self._frozen -= {*unfrozen}
        if names := [self._model.left_out[key][0] for key in unfrozen if key in self._model.left_out]:
            warnings.warn(
                f"another optimizer, {name}, trains {len(names)} parameters that were unfrozen after decentral.wrap, "
                f"such as {names[0]}, and that nodes do not exchange; wrap it too: decentral.wrap(model, optimizer)",
                stacklevel=find_stack_level(),
            )


class _SharedHook:
    """One global hook of torch for all guards, which it does not keep alive.

    torch iterates over its hooks without a lock, so none may be added while another thread steps.
    """

    def __init__(self) -> None:
        self._lock = Lock()
        self._checks: tuple[WeakMethod[Callable[[Optimizer], None]], ...] = ()
        self._handle: RemovableHandle | None = None

    def add(self, check: Callable[[Optimizer], None]) -> None:
        with self._lock:
            self._checks = (*self._list_others(check), WeakMethod(check))
            if self._handle is None:
                self._handle = register_optimizer_step_pre_hook(self._run)

    def discard(self, check: Callable[[Optimizer], None]) -> None:
        with self._lock:
            self._checks = self._list_others(check)
            if not self._checks and self._handle is not None:
                self._handle.remove()
                self._handle = None

    def _list_others(self, check: Callable[[Optimizer], None]) -> tuple[WeakMethod[Callable[[Optimizer], None]], ...]:
        """Return the other checks whose guards still exist."""
        return tuple(other for other in self._checks if other() not in (None, check))

    def _run(self, optimizer: Optimizer, *_: Any) -> None:
        for reference in self._checks:
            if (check := reference()) is not None:
                check(optimizer)


_HOOK = _SharedHook()
