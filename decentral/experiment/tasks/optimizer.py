"""Builds the local optimizer that an experiment names, and checks its options before the run.

The optimizer may be any subclass of `torch.optim.Optimizer`. Lookahead wraps an inner optimizer, which the experiment
names under the key `of`. An argument `at` is the place in the experiment file to which an error message points.
"""

import warnings
from collections.abc import Callable, Mapping
from functools import partial
from importlib import import_module
from typing import Any, TypeGuard

import torch

from decentral import config
from decentral.config import KeyPath
from decentral.config.algorithms import SGD_RATE
from decentral.config.rates import Constant, Step
from decentral.config.signatures import read_signature
from decentral.config.user_code import describe_error, validate_options
from decentral.errors import ConfigError, MissingEnvironmentError, Notice, suggest_name
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.interface.optimizer_state import iterate_state_tensors
from decentral.optim.lookahead import MultilayerLookahead
from decentral.optim.options import OptionError
from decentral.patches.lazy_dynamo import defer_exclusion, take_step
from decentral.runtime.launch.process_settings import IS_COMMAND_LINE
from decentral.synonyms import OPTIMIZERS, SHORT_OPTIMIZERS


def build_optimizer_factory(section: config.Optimizer, rounds: int) -> TorchOptimizerFactory:
    """Return the factory of the nodes' optimizers, after trying one step of the optimizer on a dummy parameter.

    Args:
        rounds: length of the experiment, over which schedules decay the learning rate by default.

    Raises:
        ConfigError: the class does not exist or is no optimizer, refuses an option, or needs a closure.
    """
    if IS_COMMAND_LINE.is_set():
        defer_exclusion()
    factory, options = _load_constructor(section.name, section.lr, section.options, section.path)
    if not section.has_given_rate:
        find_default_rate(section)  # refuses an optimizer that has none
    parameter = torch.nn.Parameter(torch.zeros(2, 2, device="cpu"))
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
    schedule = section.schedule
    if schedule.warmup_from is not None and not schedule.warmup:
        raise ConfigError("found `warmup_from` without a warm-up; set `warmup` too", (*schedule.path, "warmup_from"))
    is_constant = isinstance(schedule, Constant) and not schedule.warmup
    lr_factor = None if is_constant else partial(schedule.factor, rounds=rounds, lr=section.lr)
    return TorchOptimizerFactory(factory, options, lr_factor)


def find_default_rate(section: config.Optimizer) -> float:
    """Return the learning rate of an optimizer whose section gives none: the default of its class.

    Raises:
        ConfigError: the class does not exist, or has no default.
    """
    name, factory = find_stepping_class(section)
    signature = read_signature(factory)
    if signature == read_signature(torch.optim.SGD):  # also a subclass that only steps differently
        return SGD_RATE
    parameter = signature.parameters.get("lr")
    if parameter is None or not isinstance(parameter.default, float | int) or parameter.default <= 0:
        raise ConfigError(f"{name} has no default learning rate; set `lr` beside its name", section.path)
    return float(parameter.default)


def report_late_changes(section: config.Optimizer, rounds: int) -> None:
    """Report changes of the learning rate that are scheduled after the last round."""
    schedule = section.schedule
    late = [f"at: {drop}" for drop in schedule.at if drop >= rounds] if isinstance(schedule, Step) else []
    if schedule.warmup > rounds:
        late.append(f"warmup: {schedule.warmup}")
    if late:
        text = f"the learning-rate schedule has {', '.join(late)}, in rounds, but the run has only {rounds}"
        warnings.warn(text, Notice, stacklevel=2)


def count_state_vectors(local: TorchOptimizerFactory) -> float:
    """Return how many numbers of state the optimizer keeps for each number in the model, such as 2 for Adam.

    The state is measured after one step on matrices of two sizes, so that state of a fixed size cancels out.
    """

    def count(size: int) -> int:
        parameter = torch.nn.Parameter(torch.eye(size, device="cpu"))
        parameter.grad = torch.zeros_like(parameter)
        optimizer = local.constructor([parameter], **local.options)
        take_step(optimizer)
        return sum(tensor.numel() for tensor in iterate_state_tensors(optimizer))

    return (count(80) - count(40)) / (80**2 - 40**2)


def find_stepping_class(section: config.Optimizer) -> tuple[str, type[torch.optim.Optimizer]]:
    """Return the import path and class of the optimizer; for Lookahead, those of the innermost optimizer.

    The innermost optimizer is the one that uses the learning rate.
    """
    name = section.name
    options = section.options
    at = section.path
    optimizer_class = import_optimizer(name, at)
    while issubclass(optimizer_class, MultilayerLookahead):
        at = (*at, "of")
        name, options = _read_inner(options, at)
        optimizer_class = import_optimizer(name, at)
    return name, optimizer_class


def _load_constructor(
    name: str, lr: float, options: Mapping[str, Any], at: KeyPath
) -> tuple[Callable[..., torch.optim.Optimizer], dict[str, Any]]:
    """Return a function that constructs the named optimizer from parameters, and the checked options to pass to it."""
    optimizer_class = import_optimizer(name, at)
    if not issubclass(optimizer_class, MultilayerLookahead):
        return optimizer_class, validate_options(optimizer_class, {"lr": lr, **options}, at, positional=1)
    inner_name, given = _read_inner(options, (*at, "of"))
    inner, inner_options = _load_constructor(inner_name, lr, given, (*at, "of"))
    for key in options:
        if key in read_signature(inner).parameters and key not in read_signature(optimizer_class).parameters:
            raise ConfigError(f"is an option of {inner_name}; write it under `of:`", (*at, key))
    if "optimizer" in options:
        raise ConfigError("unknown key; did you mean 'of'?", (*at, "optimizer"))
    outer_given = {key: value for key, value in options.items() if key != "of"}
    outer_options = validate_options(optimizer_class, outer_given, at, positional=1)

    def construct(parameters: Any, lr: float, **layers: Any) -> torch.optim.Optimizer:
        return optimizer_class(inner(parameters, **inner_options | {"lr": lr}), **layers)

    return construct, {"lr": lr, **outer_options}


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
            raise ConfigError("applies to both Lookahead and its inner optimizer; write it beside `of:`", (*at, key))
    return path, inner


def import_optimizer(path: str, at: KeyPath) -> type[torch.optim.Optimizer]:
    """Import an optimizer class by a path such as `torch.optim.SGD`; raise ConfigError if there is no such class."""
    module_name, _, class_name = path.rpartition(".")
    at = (*at, "name")
    try:
        module = import_module(module_name)
    except ImportError as error:
        hint = suggest_name(class_name, OPTIMIZERS)
        advice = hint if hint.endswith("?") else "; use a path such as torch.optim.SGD"
        raise ConfigError(f"cannot import {module_name!r} ({error}){advice}", at) from error
    try:
        candidate: Any = getattr(module, class_name, None)
    except ModuleNotFoundError as error:
        raise MissingEnvironmentError(f"{path} needs {error.name}; install it: pip install {error.name}") from error
    if not _is_optimizer(candidate):
        known = [name for name, value in vars(module).items() if _is_optimizer(value)]
        hint = suggest_name(class_name, known or getattr(module, "__all__", ()))
        raise ConfigError(f"{module_name} has no optimizer {class_name!r}{hint}", at)
    return candidate


def _is_optimizer(value: object) -> TypeGuard[type[torch.optim.Optimizer]]:
    return isinstance(value, type) and issubclass(value, torch.optim.Optimizer)
