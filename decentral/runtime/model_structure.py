"""The layers of a model as short texts, by which nodes find out whether they compute the same function."""

from torch import nn


def describe_layers(model: nn.Module) -> dict[str, str]:
    """Return the class of each module with its settings and shapes, by a name such as `layer 'head'`."""
    return {
        f"layer {name!r}" if name else "the model": _describe_module(module) for name, module in model.named_modules()
    }


def _describe_module(module: nn.Module) -> str:
    # The settings that other classes show may be a device or an address, which differ from rank to rank.
    is_plain = type(module).__module__.startswith("torch.nn.modules.") and not isinstance(
        module, nn.ParameterList | nn.ParameterDict
    )
    settings = module.extra_repr() if is_plain else ""
    shapes = [f"{name}={tuple(each.shape)}" for name, each in module.named_parameters(recurse=False)]
    return f"{type(module).__name__}({settings or ', '.join(shapes)})"
