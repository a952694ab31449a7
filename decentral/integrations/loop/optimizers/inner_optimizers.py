"""Optimizers that consist of other optimizers.

Some optimizers of other packages, such as Lookahead, hold another optimizer as an attribute. `JointOptimizer` makes one
optimizer of the list that a user may give `decentral.wrap`.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any

from torch.optim import Optimizer

from decentral.errors import ConfigError
from decentral.interface.optimizer import OptimizerList


def list_nested_optimizers(optimizer: object) -> list[Optimizer]:
    """Return an optimizer and all optimizers within its attributes, at any depth, the outermost first.

    The list is empty if the argument is no optimizer.
    """
    nested = [optimizer] if isinstance(optimizer, Optimizer) else []
    for outer in nested:  # the loop also visits the optimizers that it appends
        nested += [value for value in vars(outer).values() if isinstance(value, Optimizer) and value not in nested]
    return nested


def find_base_optimizer(optimizer: Optimizer) -> Optimizer:
    """Return the outermost of the nested optimizers on which torch's hooks can be registered.

    An optimizer that wraps another often does not call `Optimizer.__init__`, and so has no hooks.
    """
    for nested in list_nested_optimizers(optimizer):
        if "_optimizer_load_state_dict_post_hooks" in vars(nested):
            return nested
    raise ConfigError(f"{type(optimizer).__name__} has not called Optimizer.__init__, and holds no optimizer that has")


def has_stepped(optimizer: Optimizer) -> bool:
    """Return whether an optimizer or one within it has the state of a step. Adagrad's first state has a `step` of 0."""
    states = (state for nested in list_nested_optimizers(optimizer) for state in nested.state.values())
    return any(isinstance(state, dict) and state and state.get("step", 1) for state in states)


class JointOptimizer(OptimizerList):
    """Presents several optimizers of separate parameters as one, with the groups and the state of all of them.

    Raises:
        ConfigError: the optimizers share a parameter, or one of them holds another optimizer or overrides `state_dict`.
    """

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        for optimizer in optimizers:
            if len(list_nested_optimizers(optimizer)) > 1 or type(optimizer).state_dict is not Optimizer.state_dict:
                raise ConfigError(
                    f"found {type(optimizer).__name__} in a list of optimizers, where its state could not be saved; "
                    "call decentral.wrap once per optimizer, with the same model"
                )
        self.optimizers = [*optimizers]
        parameters = [parameter for group in self.param_groups for parameter in group["params"]]
        shared_count = len(parameters) - len({*parameters})
        if shared_count:
            raise ConfigError(
                f"found {shared_count} parameters in more than one of the optimizers; give each parameter to one "
                "optimizer"
            )
        # This sets up the hooks. `Optimizer.__init__` would also assign `param_groups` and `state`, properties here.
        super().__setstate__({"defaults": {}})

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    @property
    def state(self) -> Any:  # type: ignore[override]
        return {parameter: state for optimizer in self.optimizers for parameter, state in optimizer.state.items()}

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Evaluate the closure once, if there is one, and then step each optimizer in turn."""
        loss = None if closure is None else closure()
        for optimizer in self.optimizers:
            optimizer.step()
        return loss

    def add_param_group(self, param_group: dict[str, Any]) -> None:  # noqa: ARG002
        raise ConfigError("found a parameter group added to a list of optimizers; add it to one of them")

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Give each optimizer its groups and their state. torch's `load_state_dict` calls this method."""
        groups = iter(state["param_groups"])
        for optimizer in self.optimizers:
            loaded_groups = [next(groups) for _ in optimizer.param_groups]
            parameters = [parameter for group in loaded_groups for parameter in group["params"]]
            states = {parameter: state["state"][parameter] for parameter in parameters if parameter in state["state"]}
            optimizer.__setstate__({"state": defaultdict(dict, states), "param_groups": loaded_groups})
