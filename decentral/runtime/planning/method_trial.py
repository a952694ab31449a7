"""Tries a user's method before a run, to find mistakes that would otherwise go unnoticed.

A few rounds on the run's own graph are simulated three times, and all three runs must give the same models:

1. A normal run.
2. A run with other global random seeds, in which the driver's memory is overwritten after each step, as on real links.
3. A run with a restart from a checkpoint.
"""

import warnings
from collections.abc import Callable
from copy import copy
from typing import Any

import torch
from torch import Tensor

from decentral.errors import ConfigError, find_stack_level
from decentral.interface.algorithm import Algorithm
from decentral.interface.optimizer import NodeOptimizer, OptimizerFactory
from decentral.interface.peer import Layout, Peer
from decentral.runtime.planning.method_loading import find_own_mixer, is_user_class
from decentral.runtime.planning.method_source_checks import warn_of_unused_results
from decentral.runtime.planning.method_trial_runs import ROUNDS, EndlessStepError, Trial, TrialResult
from decentral.runtime.planning.mixer_laws import list_broken_laws
from decentral.runtime.state_serialization import pack

MAX_NUMBERS = 20_000_000
"""A method is not tried if all nodes together have more parameters than this."""


def try_method(
    algorithm: Algorithm, peer_of: Callable[[int], Peer], nodes: int, start: Tensor, is_optimizer_given: bool
) -> str | None:
    """Simulate a few rounds of a user's method, and warn about likely mistakes.

    Args:
        peer_of: returns the peer of a node.
        start: `(d,)`, the initial model, which is not changed.
        is_optimizer_given: True if the user chose an optimizer, which the method then should use.

    Returns:
        Which part of the method's state no checkpoint can hold; None if none was found.

    Raises:
        ConfigError: the method fails, replaces `state.x`, does not await an effect, or keeps the driver's memory.
    """
    warn_of_unused_results(type(algorithm))
    if nodes * len(start) > MAX_NUMBERS:
        return None
    used: set[str] = set()  # the attributes of the local optimizers that the method uses
    recording = copy(algorithm)
    object.__setattr__(recording, "local", RecordingOptimizerFactory(algorithm.local, used))
    trial = Trial(peer_of, nodes, start)
    name = type(algorithm).__name__
    try:
        first = trial.run(recording)
        again = trial.run(recording, seed=1, overwrites=True)
        if first.models.isfinite().all() and not again.models.isfinite().all():
            raise ConfigError(
                f"{name} keeps a gradient or a received payload from one round to the next, but that memory is reused: "
                "keep a copy, as tensor.clone()"
            )
        _check_own_mixer(algorithm, trial)
        unsaveable = _try_restart(algorithm, trial, first, again)
    except EndlessStepError:
        return None
    if _is_untrained(algorithm, first, start):
        model_name = "token.x" if algorithm.passes_tokens else "state.x"
        warnings.warn(
            f"{name} did not change the model in {ROUNDS} rounds; change {model_name} in place",
            stacklevel=find_stack_level(),
        )
    for purpose in sorted(trial.repeated_purposes):
        warnings.warn(
            f"{name} calls peer.generator({purpose!r}) in several rounds, and gets the same random numbers in each; "
            f'add the round to the name, as in peer.generator(f"{purpose} {{peer.round}}"), or keep the generator in '
            "the State",
            stacklevel=find_stack_level(),
        )
    _warn_of_unused_optimizer(algorithm, used, is_optimizer_given and is_user_class(algorithm.stepping_method))
    return unsaveable


def _check_own_mixer(algorithm: Algorithm, trial: Trial) -> None:
    if (mixer := find_own_mixer(algorithm)) is not None:
        overlaps = algorithm.stepping_method.overlapped_steps > 0
        for law in list_broken_laws(mixer, trial, overlaps=overlaps):
            raise ConfigError(f"{type(mixer).__name__} breaks the law {law}")


def _try_restart(algorithm: Algorithm, trial: Trial, first: TrialResult, again: TrialResult) -> str | None:
    """Warn if a method gives other models in a second run, or after a restart from a checkpoint.

    Args:
        first: the result of the normal run.
        again: the result of the run with other global seeds.

    Returns:
        What `try_method` returns.
    """
    name = type(algorithm).__name__
    is_random = not torch.equal(first.models, again.models) and torch.equal(first.models, trial.run(algorithm).models)
    if is_random:
        warnings.warn(
            f"{name} draws from a global random generator, which simulated nodes share, so that simulated and real "
            "runs differ; draw from peer.generator(purpose)",
            stacklevel=find_stack_level(),
        )
    try:
        resumed = trial.run(algorithm, resumes=True)
        for state in resumed.states.values():
            pack(state, "state")
    except ConfigError as error:
        return f"{name}: {error}"
    if not is_random and not (torch.equal(first.models, again.models) and torch.equal(first.models, resumed.models)):
        warnings.warn(
            f"{name} keeps something outside of its State, as in a class attribute or a global variable, which "
            "simulated nodes share and checkpoints do not contain; make it a field of the State",
            stacklevel=find_stack_level(),
        )
    return None


def _is_untrained(algorithm: Algorithm, outcome: TrialResult, start: Tensor) -> bool:
    """Whether a trial has left the model at its initial value `start`."""
    if algorithm.passes_tokens:  # the nodes' own models are only copies of the tokens'
        return torch.equal(outcome.averaged, start)
    return torch.equal(outcome.models, start.expand_as(outcome.models))


def _warn_of_unused_optimizer(algorithm: Algorithm, used: set[str], is_given: bool) -> None:
    """Warn if a method ignores the optimizer that the user chose under `optimizer:`."""
    name = type(algorithm).__name__
    if "step" in used or not is_given:
        return
    if not used:
        warnings.warn(
            f"{name} does not use the chosen optimizer: it never calls state.local.step", stacklevel=find_stack_level()
        )
    elif unused_features := algorithm.local.describe_beyond_sgd():
        warnings.warn(
            f"{name} uses only the learning rate of the optimizer, and not {unused_features}",
            stacklevel=find_stack_level(),
        )


class RecordingOptimizerFactory:
    """Wraps an optimizer factory, so that the names of the optimizer attributes a method uses are added to `used`."""

    def __init__(self, local: OptimizerFactory, used: set[str]) -> None:
        self._local = local
        self._used = used

    def bind(self, x: Tensor, layout: Layout) -> NodeOptimizer:
        return RecordingOptimizer(self._local.bind(x, layout), self._used)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._local, name)


class RecordingOptimizer:
    """Wraps one node's optimizer, and adds the name of each accessed attribute but `begin_round` to `used`."""

    def __init__(self, optimizer: NodeOptimizer, used: set[str]) -> None:
        self._optimizer = optimizer
        self._used = used

    def begin_round(self, round: int) -> None:
        self._optimizer.begin_round(round)

    def __getattr__(self, name: str) -> Any:
        self._used.add(name)
        return getattr(self._optimizer, name)
