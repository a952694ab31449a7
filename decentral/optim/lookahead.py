"""Lookahead: k steps of another optimizer, then an interpolation back toward the start. Multilayer Lookahead nests it.

    slow = x;  k steps of the layer below change x;  x = slow + alpha (x - slow)

The slow weights are read from the model when the k steps begin, not kept from the end of the last k. On a single node
this makes no difference. With several nodes, it means that any change to the model in between is fully kept, whether it
comes from gossip, from a server, or from copying node 0's model at the start.

References: Zhang et al. 2019 (arXiv:1907.08610), with the equations and defaults of the authors' code; Pushkin and
Barba 2021 (arXiv:2110.14254), as Lookahead around Lookahead.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from copy import deepcopy
from itertools import accumulate
from operator import mul
from typing import Any, Literal, get_args

import torch
from torch import Tensor
from torch.optim import Optimizer

from decentral.interface.optimizer_state import WrappingOptimizer
from decentral.optim.base import Group
from decentral.optim.options import PERIOD, OptionError, Range, allow, check_options
from decentral.patches.lazy_dynamo import take_step

InnerMomentum = Literal["keep", "reset", "pullback"]

_ALPHA = Range("a number above 0 and at most 1", lambda value: 0 < value <= 1)


class MultilayerLookahead(WrappingOptimizer):
    """Implements Lookahead in layers. It shares the parameter groups of `optimizer`.

    Args:
        optimizer: the inner optimizer, which takes the fast steps.
        k: for each layer, innermost first, the number of steps of the layer below per step of this layer.
        alpha: for each layer, the fraction of the progress that is kept.
        inner_momentum: what happens to the inner optimizer's momentum at a slow step: it is kept, reset to 0, or
            interpolated like the weights.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        k: list[int] | tuple[int, ...] = (5, 5),
        alpha: list[float] | tuple[float, ...] = (0.8, 0.8),
        inner_momentum: InnerMomentum = "keep",
    ) -> None:
        if not isinstance(optimizer, Optimizer):
            raise TypeError(f"found a {type(optimizer).__name__}; required: an optimizer, such as SGD(parameters)")
        if not (isinstance(k, Sequence) and isinstance(alpha, Sequence) and 0 < len(k) == len(alpha)):
            raise OptionError(f"found k={k} and alpha={alpha}; required: two lists with one number for each layer")
        for steps, part in zip(k, alpha, strict=True):
            check_options({"k": steps, "alpha": part}, k=PERIOD, alpha=_ALPHA)
        check_options({"inner_momentum": inner_momentum}, inner_momentum=allow(*get_args(InnerMomentum)))
        self.optimizer, self.k, self.alpha, self.inner_momentum = optimizer, tuple(k), tuple(alpha), inner_momentum
        # Set what Optimizer.__init__ sets, except for the groups.
        self.__setstate__({"defaults": dict(optimizer.defaults), "state": defaultdict(dict)})

    @property
    def param_groups(self) -> list[Group]:
        return self.optimizer.param_groups

    @param_groups.setter
    def param_groups(self, groups: list[Group]) -> None:
        self.optimizer.param_groups = groups

    def add_param_group(self, param_group: Group) -> None:
        self.optimizer.add_param_group(param_group)

    def zero_grad(self, set_to_none: bool = True) -> None:
        self.optimizer.zero_grad(set_to_none)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Take one inner step, with the closure if given, and then the slow step of each layer that is due."""
        # Steps without a gradient count too, so that all parameters go back together.
        parameters = [
            x for group in self.param_groups for x in group["params"] if x.requires_grad or x.grad is not None
        ]
        for x in parameters:
            self._remember(x)
        loss = None
        if closure is not None:
            loss = self.optimizer.step(closure)
        elif "step" in vars(self.optimizer):  # a scheduler watches its steps
            self.optimizer.step()
        else:
            take_step(self.optimizer)
        for x in parameters:
            self.state[x]["step"] += 1
            self._go_back(x)
        return loss

    def _find_due_layers(self, x: Tensor) -> Iterator[int]:
        steps = self.state[x].setdefault("step", 0)
        return (layer for layer, period in enumerate(accumulate(self.k, mul)) if steps % period == 0)

    def _get_momentum(self, x: Tensor) -> Tensor | None:
        state: dict[str, Tensor] = self.optimizer.state.get(x, {})
        return state.get("momentum_buffer", state.get("exp_avg"))

    def _remember(self, x: Tensor) -> None:
        for layer in self._find_due_layers(x):
            self.state[x][f"slow_{layer}"] = x.detach().clone()
            if self.inner_momentum == "pullback":
                momentum = self._get_momentum(x)
                self.state[x][f"slow_momentum_{layer}"] = torch.zeros_like(x) if momentum is None else momentum.clone()

    def _go_back(self, x: Tensor) -> None:
        momentum = self._get_momentum(x)
        if self.inner_momentum != "keep" and momentum is None and x.grad is not None:
            raise OptionError(
                f"found inner_momentum={self.inner_momentum!r}, but this {type(self.optimizer).__name__} has no "
                "momentum_buffer or exp_avg; give it momentum, or omit inner_momentum"
            )
        for layer in self._find_due_layers(x):
            x.detach().lerp_(self.state[x][f"slow_{layer}"], 1 - self.alpha[layer])
            if momentum is not None and self.inner_momentum == "reset":
                momentum.zero_()
            elif momentum is not None and self.inner_momentum == "pullback":
                momentum.lerp_(self.state[x][f"slow_momentum_{layer}"], 1 - self.alpha[layer])

    def state_dict(self) -> dict[str, Any]:
        """Return the slow weights in torch's format, the options as `layers`, and the optimizer's state as `inner`."""
        own = super().state_dict()
        own["param_groups"] = deepcopy(own["param_groups"])  # a checkpoint refuses to hold one list twice
        return own | {"layers": (self.k, self.alpha, self.inner_momentum), "inner": self.optimizer.state_dict()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load what `state_dict` returned; raise ValueError for the state of another optimizer."""
        if "inner" not in state_dict:
            raise ValueError("found a state without slow weights; load it into the inner optimizer, `.optimizer`")
        self.optimizer.load_state_dict(state_dict["inner"])
        super().load_state_dict(state_dict)
        self.k, self.alpha, self.inner_momentum = state_dict["layers"]

    def __getstate__(self) -> dict[str, Any]:
        return {
            name: getattr(self, name) for name in ("defaults", "state", "optimizer", "k", "alpha", "inner_momentum")
        }


class Lookahead(MultilayerLookahead):
    """Implements Lookahead: after every `k` steps of `optimizer`, the fraction `alpha` of their progress is kept.

    It is one layer of `MultilayerLookahead`, which describes `inner_momentum`.
    """

    def __init__(
        self, optimizer: Optimizer, k: int = 5, alpha: float = 0.8, inner_momentum: InnerMomentum = "keep"
    ) -> None:
        super().__init__(optimizer, (k,), (alpha,), inner_momentum)
