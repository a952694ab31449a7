"""Short simulations before training, which find mistakes that would otherwise end a run late or never show.

`Planner.plan` runs them within `decentral.wrap`. A trial simulates all nodes in this process, and does not step the
user's optimizer.
"""

import warnings
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from decentral.errors import DecentralError, find_stack_level
from decentral.integrations.loop.arguments.needed_samples import refuse_samples
from decentral.interface.algorithm import Algorithm
from decentral.interface.optimizer import GradientPart, TorchOptimizerFactory
from decentral.interface.peer import Block, Layout, RepeatedGradient
from decentral.runtime.planning.method_loading import is_user_algorithm
from decentral.runtime.planning.method_trial import MAX_NUMBERS
from decentral.runtime.planning.method_trial_runs import Trial
from decentral.runtime.planning.node_plan import NodePlan
from decentral.runtime.replica.flat_model import FlatModel
from decentral.runtime.replica.user_optimizer import UserOptimizer

LAYOUT = (Block("weight", (4, 3), 0), Block("bias", (4,), 12))
"""The layout of a small model of 16 numbers, for trials that do not need the user's model."""


def run_trials(plan: NodePlan, flat: FlatModel, local: UserOptimizer) -> None:
    """Simulate a method that the user has written, and check that any method can work with the user's optimizer.

    Raises:
        ConfigError: the user's method makes a mistake or needs samples; the method needs one learning rate, and the
            optimizer has several; or the method steps with another gradient than the node's own, and the optimizer
            evaluates the loss itself.
    """
    method = plan.algorithm

    def build_trial(x: Tensor, layout: Layout) -> Trial:
        return Trial(partial(plan.build_peer, layout=layout), plan.nodes, x)

    small_model = torch.linspace(-1, 1, 16, device="cpu"), LAYOUT
    if is_user_algorithm(method):
        with_sgd = replace(method, local=TorchOptimizerFactory(torch.optim.SGD, {"lr": local.first_rate}))
        is_large = plan.nodes * len(flat.x) > MAX_NUMBERS
        _check_computations(with_sgd, build_trial(*small_model) if is_large else build_trial(flat.x, flat.layout))
        if unsaveable := replace(plan, algorithm=with_sgd).try_method(flat.x, flat.layout, is_optimizer_given=True):
            # No refusal, since the script may never save.
            text = f"{unsaveable}; so its runs can be neither checkpointed nor resumed"
            warnings.warn(text, stacklevel=find_stack_level())
    if len(local.list_rates()) == 1 and not local.needs_closure:
        return
    trial = build_trial(*small_model)
    recorder = _Recorder(trial.gradients, local.example)
    trial.run(replace(method, local=recorder))
    if recorder.was_rate_read:
        local.check_one_rate(type(method).__name__)
    if recorder.was_gradient_replaced:
        local.check_no_closure(type(method).__name__)


def _check_computations(method: Algorithm, trial: Trial) -> None:
    """Run a trial, and raise ConfigError if the method awaits a computation that a user's loop cannot answer."""
    with suppress(DecentralError):  # a method need not work on the small model; `try_method` reports mistakes
        trial.run(method)
    if unanswered := trial.computations - {RepeatedGradient.__name__}:
        refuse_samples(method, " and ".join(sorted(unanswered)))


class _Recorder:
    """Stands in for the user's optimizer in a trial, and records what the method asks of it.

    Args:
        gradients: the gradients that the trial gives to its nodes.
        example: the user's optimizer, whose settings a method may read.

    Attributes:
        was_rate_read: whether the method has read the learning rate, and so needs a single one.
        was_gradient_replaced: whether the method has stepped with another gradient than the node's own.
    """

    def __init__(self, gradients: Sequence[Tensor], example: torch.optim.Optimizer) -> None:
        self._gradients = gradients
        self.example = example
        self.was_rate_read = False
        self.was_gradient_replaced = False

    def bind(self, x: Tensor, layout: Layout) -> "_RecordingOptimizer":  # noqa: ARG002
        return _RecordingOptimizer(x, self)

    def describe_beyond_sgd(self) -> str:
        return ""

    def is_own(self, gradient: Tensor) -> bool:
        """Return whether a node was given this gradient, and has not changed it."""
        return any(gradient is given and not given._version for given in self._gradients)


class _RecordingOptimizer:
    """One node's optimizer in a trial: plain SGD with a rate of 0.1, which reports to a `_Recorder`."""

    def __init__(self, x: Tensor, recorder: _Recorder) -> None:
        self._x = x
        self._recorder = recorder
        self.settings = recorder.example.param_groups[0]
        self.groups = [dict(self.settings)]

    @property
    def lr(self) -> float:
        self._recorder.was_rate_read = True
        return 0.1

    def begin_round(self, round: int) -> None:
        """Do nothing: the rate is constant."""

    def decay_(self, gradient: Tensor) -> Tensor:
        return gradient

    def split_gradient(self, gradient: Tensor) -> list[GradientPart]:
        return [GradientPart(0, gradient, 0.0)]

    def step(self, gradient: Tensor, *, alike: bool = False) -> None:
        if alike or not self._recorder.is_own(gradient):
            self._recorder.was_gradient_replaced = True
        self._x.sub_(gradient, alpha=0.1)
