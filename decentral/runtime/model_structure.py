"""The layers of a model as short texts, by which nodes find out whether they have built the same architecture.

Each rank compares these texts with node 0's, in `wrap` and before the run of an experiment. They show neither the
weights nor the code of `forward`, so equal texts do not prove that two models compute the same function.
"""

from torch import nn


def describe_layers(model: nn.Module) -> dict[str, str]:
    """Return a description of each module, with its class and its settings or shapes, by a name like `layer 'head'`."""
    return {
        f"layer {name!r}" if name else "the model": _describe_module(module) for name, module in model.named_modules()
    }


def _describe_module(module: nn.Module) -> str:
    # Only torch's own layers are described by their settings. Other classes may show a device or an address there,
    # which differ from rank to rank.
    is_from_torch = type(module).__module__.startswith("torch.nn.modules.")
    is_plain = is_from_torch and not isinstance(module, nn.ParameterList | nn.ParameterDict)
    settings = module.extra_repr() if is_plain else ""
    shapes = [f"{name}={tuple(parameter.shape)}" for name, parameter in module.named_parameters(recurse=False)]
    return f"{type(module).__name__}({settings or ', '.join(shapes)})"
