"""Applies a rule of sparsity in a training loop of your own, with or without `decentral.wrap`."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from decentral.interface.optimizer_state import match_strides
from decentral.nn.sparsity import Sparsity, Weights


class SparseTraining:
    """Trains a model with a sparsity rule. Outside `training()` and `deployed()`, the model has its dense weights.

    Args:
        optimizer: the optimizer, whose steps are counted by hooks. With `decentral.wrap`, pass the optimizer that
            `wrap` returned.
        rule: a `DynamicPruning`, `CoreSubnetwork` or `RankPruning`.

    Raises:
        ValueError: the rule does not fit the model or the method.

    Example:
        >>> sparse = decentral.nn.SparseTraining(model, optimizer, decentral.nn.DynamicPruning(0.9))
        >>> with sparse.training():
        ...     model(inputs).square().mean().backward()
        >>> optimizer.step()
        >>> with sparse.deployed():
        ...     torch.save(model.state_dict(), "pruned.pt")
    """

    def __init__(self, model: nn.Module, optimizer: Optimizer, rule: Sparsity) -> None:
        trained = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
        self._weights = {name: p for name, p in model.named_parameters() if p.requires_grad and id(p) in trained}
        if any(hasattr(weight, "to_local") for weight in self._weights.values()):
            raise ValueError(
                "found parameters that are sharded across ranks; sparsity needs unsharded ones: do not use FSDP"
            )
        self.rule, self.step = rule, 0
        self._model, self._state = model, rule.init_state(self._weights)
        self._is_substituted = self._has_trained = False
        self._end_update: Callable[[], None] = lambda: None
        self._begin_round = getattr(optimizer, "begin_round", lambda: None)
        self._expect_pruning = getattr(optimizer, "_expect_pruning", lambda *_: None)
        # The step of a wrapped optimizer includes gossip, which a core step must not undo.
        local = getattr(optimizer, "local_optimizer", optimizer)
        if local is None and rule.changes_updates:
            raise ValueError(
                f"found a method that takes the local step itself; {type(rule).__name__} works within the step of "
                "the optimizer: use a method such as dsgd, or DynamicPruning"
            )
        optimizer.register_step_pre_hook(self._check_outside)
        (local or optimizer).register_step_pre_hook(self._before_step)
        (local or optimizer).register_step_post_hook(self._after_step)
        optimizer.register_step_post_hook(self._check_trained)
        self._announce_pruning()

    def _announce_pruning(self) -> None:
        """Tell a wrapped optimizer when the rule prunes. Its rounds and the rule's steps may drift apart."""
        if (every := self.rule.prunes_every) is not None:
            pruned = [self._weights[name] for name in self.rule.select_names(self._weights)]
            self._expect_pruning(pruned, every, self.step)

    @contextmanager
    def training(self) -> Iterator[None]:
        """Context for the forward and backward pass, with this step's sparse weights. Step the optimizer after it."""
        self._check_outside()
        self._announce_pruning()
        self._begin_round()  # some methods mix before the gradient
        with torch.no_grad():
            values = self.rule.substitute(self._weights, self.step, self._state)
        kept = [] if self.rule.updates_statistics(self.step) else [(b, b.clone()) for b in self._model.buffers()]
        with self._use(values):
            yield
        for buffer, before in kept:
            buffer.copy_(before)
        self._has_trained = True

    @contextmanager
    def deployed(self) -> Iterator[None]:
        """Context in which the model has the deployed weights, without gradients; a `state_dict()` keeps them."""
        self._check_outside()
        with torch.no_grad(), self._use(self.rule.deploy(self._weights)):
            yield

    def state_dict(self) -> dict[str, Tensor]:
        """Return the number of steps and the masks; the dense weights are in the model's `state_dict`."""
        return {"step": torch.tensor(self.step, device="cpu")} | {
            name: tensor.clone() for name, tensor in self._state.items()
        }

    def load_state_dict(self, saved: Mapping[str, Tensor]) -> None:
        """Load what `state_dict` returned; raises ValueError if its masks do not fit."""
        found, own = ({name: t.shape for name, t in each.items()} for each in (saved, self.state_dict()))
        if found != own:
            other = min(name for name in {*found, *own} if found.get(name) != own.get(name))
            raise ValueError(f"found a state that differs in {other}; required: one of the same model and rule")
        self.step = int(saved["step"])
        for name, tensor in self._state.items():
            tensor.copy_(saved[name])

    @contextmanager
    def _use(self, values: Weights) -> Iterator[None]:
        """Point the parameters at other memory: neighbors may be reading that of the dense weights."""
        dense = {name: self._weights[name].data for name in values}
        values = {name: match_strides(value, dense[name]) for name, value in values.items()}
        self._point_at(values)
        self._is_substituted = True
        try:
            yield
            if any(self._weights[name].data_ptr() != value.data_ptr() for name, value in values.items()):
                raise RuntimeError(
                    "parameters were moved within a context of SparseTraining; give it the optimizer that "
                    "decentral.wrap returned, and enter decentral.evaluate_averaged first"
                )
        finally:
            self._is_substituted = False
            self._point_at(dense)

    def _point_at(self, values: Weights) -> None:
        for name, value in values.items():
            self._weights[name].data = value
        torch.clear_autocast_cache()  # it holds casts of the former values

    def _check_outside(self, *_: Any) -> None:
        if self._is_substituted:
            raise RuntimeError(
                "found a step or a second context within training() or deployed(); exit that context first"
            )

    def _check_trained(self, *_: Any) -> None:
        if not self._has_trained:
            raise RuntimeError("found a step without training(); run forward and backward pass within that context")
        self._has_trained = False

    @torch.no_grad()
    def _before_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if self.rule.changes_updates and any(map(callable, (*args, kwargs.get("closure")))):
            raise RuntimeError(f"found step(closure); {type(self.rule).__name__} needs the gradients before the step")
        self._end_update = self.rule.begin_update(self._weights, self.step, optimizer)

    @torch.no_grad()
    def _after_step(self, *_: Any) -> None:
        self._end_update()
        self._end_update = lambda: None  # it may hold copies of the weights
        self.step += 1
