"""Optimizers that consist of others: those of other packages, such as Lookahead, and a list of optimizers as one."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any

from torch.optim import Optimizer

from decentral.errors import ConfigError


def list_nested_optimizers(optimizer: object) -> list[Optimizer]:
    """Return an optimizer and all that it holds as attributes, the outermost first."""
    nested = [optimizer] if isinstance(optimizer, Optimizer) else []
    for outer in nested:
        nested += [value for value in vars(outer).values() if isinstance(value, Optimizer) and value not in nested]
    return nested


def find_base_optimizer(optimizer: Optimizer) -> Optimizer:
    """Return the outermost optimizer that calls torch's hooks; one around another often omits `Optimizer.__init__`."""
    for nested in list_nested_optimizers(optimizer):
        if "_optimizer_load_state_dict_post_hooks" in vars(nested):
            return nested
    raise ConfigError(f"{type(optimizer).__name__} has not called Optimizer.__init__, and holds no optimizer that has")


class JointOptimizer(Optimizer):
    """Steps several optimizers of separate parameters in turn, and has the groups and the state of all.

    Raises:
        ConfigError: they share a parameter, or one holds another or has a state of another form than torch's.
    """

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        for optimizer in optimizers:
            if len(list_nested_optimizers(optimizer)) > 1 or type(optimizer).state_dict is not Optimizer.state_dict:
                raise ConfigError(
                    f"found {type(optimizer).__name__} in a list of optimizers, which could not save its state; "
                    "give decentral.wrap one optimizer after the other, with the same model"
                )
        self.optimizers = [*optimizers]
        parameters = [parameter for group in self.param_groups for parameter in group["params"]]
        if shared := len(parameters) - len({*parameters}):
            raise ConfigError(f"found {shared} parameters in more than one of the optimizers; give each to one")
        super().__setstate__({"defaults": {}})

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    @property
    def state(self) -> Any:  # type: ignore[override]
        return {parameter: state for optimizer in self.optimizers for parameter, state in optimizer.state.items()}

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Step each optimizer with the same gradients."""
        loss = None if closure is None else closure()
        for optimizer in self.optimizers:
            optimizer.step()
        return loss

    def add_param_group(self, param_group: dict[str, Any]) -> None:  # noqa: ARG002
        raise ConfigError("found a parameter group added to a list of optimizers; add it to one of them")

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Hand out what `load_state_dict` has loaded."""
        groups = iter(state["param_groups"])
        for optimizer in self.optimizers:
            own = [next(groups) for _ in optimizer.param_groups]
            states = {key: state["state"][key] for group in own for key in group["params"] if key in state["state"]}
            optimizer.__setstate__({"state": defaultdict(dict, states), "param_groups": own})
