"""Builds the local optimizer that an experiment names, any torch.optim class, and checks its options before the run."""

import warnings
from collections.abc import Callable, Mapping
from functools import partial
from importlib import import_module
from typing import Any, TypeGuard

import torch

from decentral import config
from decentral.config import KeyPath
from decentral.config.rates import Constant, Step
from decentral.config.signatures import read_signature
from decentral.config.user_code import describe_error, validate_options
from decentral.errors import ConfigError, MissingEnvironmentError, Notice, suggest_name
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.optim.lookahead import MultilayerLookahead
from decentral.optim.options import OptionError
from decentral.optim.state import iterate_state_tensors
from decentral.patches.lazy_dynamo import defer_exclusion, take_step
from decentral.runtime.launch.process_settings import IS_COMMAND_LINE
from decentral.synonyms import OPTIMIZERS, SHORT_OPTIMIZERS


def build_optimizer_factory(section: config.Optimizer, rounds: int) -> TorchOptimizerFactory:
    """Import the optimizer class and try it on one parameter.

    Args:
        rounds: length of the experiment, over which schedules decay the learning rate by default.

    Raises:
        ConfigError: the class does not exist or is no optimizer, refuses an option, or needs a closure.
    """
    if IS_COMMAND_LINE.is_set():
        defer_exclusion()
    factory, options = _load(section.name, section.lr, section.options, section.path)
    parameter = torch.nn.Parameter(torch.zeros(2, 2))
    parameter.grad = torch.zeros_like(parameter)
    try:
        take_step(factory([parameter], **options))
    except OptionError as error:
        raise ConfigError(str(error), section.path) from error
    except Exception as error:
        raise ConfigError(
            f"{section.name} cannot be the local optimizer: {describe_error(error)}; "
            "it must take dense gradients and step without a closure",
            section.path,
        ) from error
    is_constant = section.schedule == Constant()
    return TorchOptimizerFactory(
        factory, options, None if is_constant else partial(section.schedule.factor, rounds=rounds)
    )


def warn_of_default_learning_rate(section: config.Optimizer) -> None:
    """Warn if another optimizer than SGD gets this package's default learning rate, which suits SGD."""
    name, factory = find_stepping_class(section)
    own = read_signature(factory).parameters.get("lr")
    if "lr" in section.model_fields_set or factory is torch.optim.SGD or own is None:
        return
    if isinstance(own.default, float) and own.default < section.lr:
        warnings.warn(
            f"{name} runs with lr: {section.lr:g}, the default for SGD; its own default is {own.default:g}: "
            "set optimizer.lr",
            stacklevel=2,
        )


def report_late_changes(section: config.Optimizer, rounds: int) -> None:
    """Report changes of the learning rate that are scheduled after the last round."""
    schedule = section.schedule
    late = [f"at: {drop}" for drop in schedule.at if drop >= rounds] if isinstance(schedule, Step) else []
    late += [f"warmup: {schedule.warmup}"] if schedule.warmup > rounds else []
    if late:
        text = f"the learning rate's schedule has {', '.join(late)}, which counts rounds, and the run has {rounds}"
        warnings.warn(text, Notice, stacklevel=2)


def count_state_vectors(local: TorchOptimizerFactory) -> float:
    """Count the numbers of optimizer state per parameter, by how the state after one step grows with a matrix."""

    def count(size: int) -> int:
        parameter = torch.nn.Parameter(torch.eye(size))
        parameter.grad = torch.zeros_like(parameter)
        take_step(optimizer := local.constructor([parameter], **local.options))
        return sum(tensor.numel() for tensor in iterate_state_tensors(optimizer))

    return (count(80) - count(40)) / (80**2 - 40**2)


def find_stepping_class(section: config.Optimizer) -> tuple[str, type[torch.optim.Optimizer]]:
    """Return the import path and the class of the optimizer that uses the learning rate: Lookahead's inner one."""
    name = section.name
    options = section.options
    at = section.path
    while issubclass(kind := import_optimizer(name, at), MultilayerLookahead):
        at = (*at, "of")
        name, options = _read_inner(options, at)
    return name, kind


def _load(
    name: str, lr: float, options: Mapping[str, Any], at: KeyPath
) -> tuple[Callable[..., torch.optim.Optimizer], dict[str, Any]]:
    """Return a constructor that takes parameters, and its checked options."""
    kind = import_optimizer(name, at)
    if not issubclass(kind, MultilayerLookahead):
        return kind, validate_options(kind, {"lr": lr, **options}, at, positional=1)
    inner_name, given = _read_inner(options, (*at, "of"))
    inner, inner_options = _load(inner_name, lr, given, (*at, "of"))
    for key in options:
        if key in read_signature(inner).parameters and key not in read_signature(kind).parameters:
            raise ConfigError(f"is an option of {inner_name}; write it under `of:`", (*at, key))
    if "optimizer" in options:
        raise ConfigError("unknown key; did you mean 'of'?", (*at, "optimizer"))
    own = validate_options(kind, {key: value for key, value in options.items() if key != "of"}, at, positional=1)

    def construct(parameters: Any, lr: float, **layers: Any) -> torch.optim.Optimizer:
        return kind(inner(parameters, **inner_options | {"lr": lr}), **layers)

    return construct, {"lr": lr, **own}


def _read_inner(options: Mapping[str, Any], at: KeyPath) -> tuple[str, dict[str, Any]]:
    """Return the import path and the options of the optimizer under Lookahead's `of`; SGD by default."""
    given = options.get("of", {})
    inner = dict(given) if isinstance(given, dict) else {"name": given}
    name = str(inner.pop("name", "sgd"))
    path = SHORT_OPTIMIZERS.get(name, name)
    if "." not in path or not all(part.isidentifier() for part in path.split(".")):
        raise ConfigError(f"unknown optimizer {name!r}{suggest_name(name, SHORT_OPTIMIZERS)}", at)
    for key in inner:
        if key in config.Optimizer.model_fields:
            raise ConfigError("belongs to Lookahead and its optimizer together; write it beside `of:`", (*at, key))
    return path, inner


def import_optimizer(path: str, at: KeyPath) -> type[torch.optim.Optimizer]:
    """Import the class that the section at `at` names; raise ConfigError if there is no such optimizer."""
    module_name, _, class_name = path.rpartition(".")
    at = (*at, "name")
    try:
        module = import_module(module_name)
    except ImportError as error:
        hint = suggest_name(class_name, OPTIMIZERS)
        advice = hint if hint.endswith("?") else "; use a path such as torch.optim.SGD"
        raise ConfigError(f"cannot import {module_name!r} ({error}){advice}", at) from error
    try:
        found: Any = getattr(module, class_name, None)
    except ModuleNotFoundError as error:
        raise MissingEnvironmentError(f"{path} needs {error.name}; install it: pip install {error.name}") from error
    if not _is_optimizer(found):
        known = [name for name, value in vars(module).items() if _is_optimizer(value)]
        hint = suggest_name(class_name, known or getattr(module, "__all__", ()))
        raise ConfigError(f"{module_name} has no optimizer {class_name!r}{hint}", at)
    return found


def _is_optimizer(value: object) -> TypeGuard[type[torch.optim.Optimizer]]:
    return isinstance(value, type) and issubclass(value, torch.optim.Optimizer)
