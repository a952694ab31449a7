"""Update rules that take the local step themselves, with the settings of the user's optimizer."""

from collections.abc import Callable, Mapping
from typing import Any

from torch.optim import Optimizer

from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm

ReadOptions = Callable[[Mapping[str, Any]], dict[str, Any]]
"""Returns the options of a method that a parameter group sets."""

_UNSUPPORTED = ("dampening", "maximize", "amsgrad")


def check_settings(method: Algorithm, name: str, kinds: tuple[type[Optimizer], ...], read: ReadOptions) -> str:
    """Return a notice of the options that a method takes from its optimizer; empty if that is plain SGD.

    Args:
        name: of the method, for messages.
        kinds: the classes whose settings the method can follow.

    Raises:
        ConfigError: the method would ignore a setting, or has an option that contradicts one.
    """
    if not method.local.describe_beyond_sgd():
        return ""
    optimizer, classes = method.local.example, " or ".join(kind.__name__ for kind in kinds)
    found = [f"{key}={group[key]}" for group in optimizer.param_groups for key in _UNSUPPORTED if group.get(key)]
    if type(optimizer) not in kinds or found:
        raise ConfigError(
            f"found {found[0] if found else method.local.describe_beyond_sgd()}; {name} takes the local step itself, "
            f"and supports only {classes} without {', '.join(_UNSUPPORTED)}; use qg-dsgdm for SGD, qg-dadam for Adam "
            "and AdamW, and dsgd for any optimizer"
        )
    options, *others = map(read, optimizer.param_groups)
    for other in (other for other in others if other != options):
        raise ConfigError(
            f"found parameter groups with {options} and {other}; {name} needs the same settings in all groups"
        )
    for key, value in options.items():
        if hasattr(method, key) and getattr(method, key) not in (value, getattr(type(method), key)):
            raise ConfigError(
                f"found {key}={value} in the optimizer, and {getattr(method, key)} in `algorithm`; omit one of them"
            )
    taken = ", ".join(f"{key}={value}" for key, value in options.items())
    return f"{name} updates the weights by its own rule; from your {type(optimizer).__name__} it takes {taken}"
