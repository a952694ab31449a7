"""Builds the built-in models and the user's own, with the same initial weights on every node."""

import warnings
from collections.abc import Callable, Iterator
from itertools import pairwise
from math import prod
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from decentral import config
from decentral.config.user_code import call_user_function, describe_error, import_function, validate_options
from decentral.data.dataset import Data
from decentral.errors import ConfigError, Notice
from decentral.experiment.tasks.language_models import RecurrentModel, Transformer
from decentral.experiment.tasks.pretrained import load_pretrained
from decentral.experiment.tasks.resnet import build_resnet20
from decentral.seeding import GLOBAL_GENERATOR_LOCK, derive_seed

Shape = tuple[int, ...]


def build_model(
    section: config.Model,
    sample_shape: Shape,
    outputs: int,
    seed: int,
    dtype: torch.dtype,
    folder: Path,
    data: Data | None = None,
) -> nn.Module:
    """Build the initial model, which depends on the seed but not on the node.

    Built-in models draw their weights in float32 and are then cast, so that runs in float64 start from the same point.

    Args:
        sample_shape: shape of one input.
        outputs: number of outputs: of classes, or of values to predict.
        folder: where the user's own module is searched for.
        data: the data set, whose targets decide which head a pretrained model gets.

    Raises:
        ConfigError: the model does not accept such samples, or the user's function fails.
    """
    tags = {config.OwnCode: config.OWN_CODE, config.Pretrained: config.PRETRAINED}
    build = MODELS[tags.get(type(section), section.name)]
    with GLOBAL_GENERATOR_LOCK, torch.random.fork_rng(devices=[]):
        torch.manual_seed(derive_seed(seed, -1, "model"))
        try:
            model = build(section, sample_shape=sample_shape, outputs=outputs, folder=folder, data=data)
        except RuntimeError as error:
            raise ConfigError(f"cannot build model {section.name}: {describe_error(error)}", section.path) from error
    return model.to(dtype)


def _linear(section: config.Linear, *, sample_shape: Shape, outputs: int, **_: Any) -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(_count_features(section, sample_shape), outputs, bias=section.bias))


def _logistic(section: config.Logistic, *, sample_shape: Shape, outputs: int, **_: Any) -> nn.Module:
    if outputs != 2:
        found = f"model 'logistic' found targets that need {outputs} output{'s' * (outputs != 1)}"
        raise ConfigError(f"{found}; it needs two classes: use model linear", section.path)
    layer = nn.Linear(_count_features(section, sample_shape), 1, bias=section.bias)
    for parameter in layer.parameters():
        nn.init.zeros_(parameter)
    # The cross-entropy of the logits (0, z) is the logistic loss log(1 + exp(-y z)).
    return nn.Sequential(nn.Flatten(), layer, nn.ConstantPad1d((1, 0), 0.0))


def _mlp(section: config.MLP, *, sample_shape: Shape, outputs: int, **_: Any) -> nn.Module:
    widths = [_count_features(section, sample_shape), *section.hidden]
    layers: list[nn.Module] = [nn.Flatten()]
    for width, next_width in pairwise(widths):
        layers += [nn.Linear(width, next_width), nn.ReLU()]
    layers.append(nn.Linear(widths[-1], outputs))
    return nn.Sequential(*layers) if section.gain == 1 else nn.Sequential(*layers, _Gain(section.gain))


class _Gain(nn.Module):
    """Multiplies its input by a constant."""

    def __init__(self, factor: float) -> None:
        super().__init__()
        self.factor = factor

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.factor * inputs


def _count_features(section: config.Linear | config.Logistic | config.MLP, sample_shape: Shape) -> int:
    if not sample_shape:
        raise ConfigError(
            f"model {section.name!r} found inputs of shape (samples,); it needs (samples, features): add a dimension",
            section.path,
        )
    return prod(sample_shape)


def _check_images(section: config.CNN | config.ResNet20, sample_shape: Shape) -> None:
    if len(sample_shape) != 3 or min(sample_shape[1:]) < 4:
        raise ConfigError(
            f"model {section.name!r} found samples of shape {sample_shape}; it needs (channels, height, width) of at "
            "least 4 x 4: use model mlp or linear",
            section.path,
        )


def _resnet20(section: config.ResNet20, *, sample_shape: Shape, outputs: int, **_: Any) -> nn.Module:
    _check_images(section, sample_shape)
    return build_resnet20(sample_shape[0], outputs, section.norm)


def _cnn(section: config.CNN, *, sample_shape: Shape, outputs: int, **_: Any) -> nn.Module:
    _check_images(section, sample_shape)
    planes, height, width = sample_shape
    first = section.channels
    second = 2 * section.channels
    last = nn.Linear(second * (height // 4) * (width // 4), outputs)
    return nn.Sequential(*_build_stage(planes, first), *_build_stage(first, second), nn.Flatten(), last)


def _build_stage(planes: int, channels: int) -> list[nn.Module]:
    """Return a 3x3 convolution that keeps the image size, followed by pooling that halves it."""
    return [nn.Conv2d(planes, channels, 3, padding=1), nn.GroupNorm(2, channels), nn.ReLU(), nn.MaxPool2d(2)]


def _gru(section: config.GRU, *, sample_shape: Shape, outputs: int, **_: Any) -> nn.Module:
    _read_context_length(section, sample_shape)  # only to check the shape
    return RecurrentModel(outputs, section.width, section.layers)


def _gpt(section: config.GPT, *, sample_shape: Shape, outputs: int, **_: Any) -> nn.Module:
    if section.width % section.heads:
        raise ConfigError(
            f"{section.heads} heads cannot share a width of {section.width}; width must be a multiple of heads",
            (*section.path, "heads"),
        )
    context = _read_context_length(section, sample_shape)
    return Transformer(outputs, context, section.width, section.heads, section.layers, section.dropout)


def _read_context_length(section: config.GRU | config.GPT, sample_shape: Shape) -> int:
    """Return the number of characters in a sample; raise ConfigError if samples are not sequences."""
    if len(sample_shape) != 1:
        raise ConfigError(
            f"model {section.name!r} found samples of shape {sample_shape}; it needs (context,), a sequence of "
            "character indices: use a text as data, or model mlp or cnn",
            section.path,
        )
    return sample_shape[0]


def _build_user_model(section: config.OwnCode, *, folder: Path, **_: Any) -> nn.Module:
    """Call the user's function, and check that it returns a module that can be trained."""
    function = import_function(section.name, folder, section.path)
    model = call_user_function(
        function, options=validate_options(function, section.options, section.path), at=section.path
    )
    if not isinstance(model, nn.Module):
        raise ConfigError(
            f"{section.name} returned {type(model).__name__}; it must return a torch.nn.Module", section.path
        )
    _set_training_mode(model, section.name)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    if not trained or any(is_lazy(parameter) for parameter in trained):
        problem = "uninitialized lazy parameters" if trained else "no trainable parameter"
        raise ConfigError(
            f"{section.name} returned a {type(model).__name__} with {problem}; "
            "it must have at least one parameter with requires_grad, and the shape of each must be set",
            section.path,
        )
    return model


def _set_training_mode(model: nn.Module, name: str) -> None:
    """Call `model.train()`, as a training loop does, but keep the parts that the user has put in evaluation mode."""
    frozen = dict(_find_frozen_parts(model))
    modes = [(layer, layer.training) for part in frozen.values() for layer in part.modules()]
    model.train()
    for layer, was_training in modes:
        layer.training = layer.training and was_training
    for path, part in frozen.items():
        if _has_children(part) and _is_trained(part):
            warnings.warn(
                f"{name} returned a model whose submodule `{path}` is in evaluation mode, so it trains without "
                "dropout and without updating its running statistics; if that is not intended, call `train()` on it",
                Notice,
                stacklevel=2,
            )


def _find_frozen_parts(module: nn.Module, prefix: str = "") -> Iterator[tuple[str, nn.Module]]:
    """Yield the name and module of each part that was put in evaluation mode within a model in training mode."""
    if not module.training:
        return
    for name, part in module.named_children():
        if part.training:
            yield from _find_frozen_parts(part, f"{prefix}{name}.")
            continue
        # `from_pretrained` always returns evaluation mode, so a trainable backbone is not in that mode by choice.
        is_trained_backbone = hasattr(part, "from_pretrained") and _is_trained(part) and _has_children(part)
        if not is_trained_backbone:
            yield f"{prefix}{name}", part


def _has_children(module: nn.Module) -> bool:
    return next(module.children(), None) is not None


def _is_trained(module: nn.Module) -> bool:
    return any(parameter.requires_grad for parameter in module.parameters())


MODELS: dict[str, Callable[..., nn.Module]] = {
    "linear": _linear,
    "logistic": _logistic,
    "mlp": _mlp,
    "cnn": _cnn,
    "resnet20": _resnet20,
    "gru": _gru,
    "gpt": _gpt,
    config.PRETRAINED: load_pretrained,
    config.OWN_CODE: _build_user_model,
}
"""The function that builds each kind of model; `build_model` calls it."""
