"""Refuses steps of other optimizers on a wrapped model, which would train the node alone, without the algorithm.

The usual mistake is to step the optimizer that was given to `decentral.wrap` in place of the one that it returned. Each
wrapped model has a `StepGuard`, whose check runs in whichever thread steps an optimizer.
"""

from collections.abc import Callable
from threading import Lock
from typing import Any
from weakref import WeakMethod

from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from decentral.errors import ConfigError
from decentral.integrations.loop.optimizer import GossipOptimizer
from decentral.integrations.loop.optimizers.inner_optimizers import list_nested_optimizers
from decentral.integrations.loop.watch.lone_parameters import LoneParameters
from decentral.runtime.replica.flat_model import FlatModel


class StepGuard:
    """Checks every optimizer of the process before it steps, from construction until `remove` is called.

    Args:
        model: the model whose trained parameters are guarded.
        optimizer: the only optimizer that may change these parameters.
        lone: is told of the steps that change none of these parameters.
    """

    def __init__(self, model: FlatModel, optimizer: GossipOptimizer, lone: LoneParameters) -> None:
        self._model = model
        self._optimizer = optimizer
        self._lone = lone
        STEP_CHECKS.add(self._check)

    def remove(self) -> None:
        """Stop checking the steps of optimizers."""
        STEP_CHECKS.discard(self._check)

    def _check(self, optimizer: Optimizer) -> None:
        """Raise ConfigError if a step of `optimizer` would change the model outside of a round."""
        wrapped = self._optimizer
        # A wrapped optimizer whose rounds have ended raises an error of its own.
        if optimizer is wrapped or wrapped.is_stepping_locally or getattr(optimizer, "has_ended", False):
            return
        parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        shared_count = self._model.count_trained(parameters)
        name = type(optimizer).__name__
        if not shared_count:
            self._lone.see_other_step(parameters, name)
        if not shared_count or wrapped in list_nested_optimizers(optimizer):
            return
        usage = "model, optimizer = decentral.wrap(model, optimizer)"
        if optimizer in list_nested_optimizers(wrapped.inner)[1:]:
            raise ConfigError(
                f"found a step of the {name} within the wrapped {type(wrapped.inner).__name__}, with which this node "
                "would train alone; call step() of the wrapped optimizer, with a closure if it needs two gradients"
            )
        if optimizer is wrapped.inner:
            raise ConfigError(
                f"found a step of the {name} that was given to decentral.wrap, with which this node would train alone; "
                f"step the optimizer that it returned: {usage}"
            )
        raise ConfigError(
            f"found a step of another optimizer, {name}, over {shared_count} parameters of a wrapped model, with "
            "which this node would train alone; give decentral.wrap that optimizer, and step the one that it returns: "
            f"{usage}"
        )


class _SharedHook:
    """A single global step hook of torch that runs the checks of all guards, without keeping the guards alive.

    The guards share a hook because torch iterates over its hooks without a lock, so no hook may be added while another
    thread steps.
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
        """Return the checks other than `check` whose guards still exist."""
        return tuple(other for other in self._checks if other() not in (None, check))

    def _run(self, optimizer: Optimizer, *_: Any) -> None:
        for reference in self._checks:
            if (check := reference()) is not None:
                check(optimizer)


STEP_CHECKS = _SharedHook()
"""The checks that run before each step of any optimizer of the process."""
