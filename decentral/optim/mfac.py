"""M-FAC: steps along the inverse of the empirical Fisher matrix of the last m gradients, without forming that matrix.

    F = damping I + G^T G / m         the rows of G are the last m gradients, this one included; at first zeros
    u = momentum u + (1 - momentum) F^-1 g
    x -= lr u

Since g is a row j of G, F^-1 g = G^T (damping I + G G^T / m)^-1 e_j. One row of G G^T changes in a step, which
takes O(d m + m^3) operations. This replaces the authors' recursion, and has the same solution.

Reference: Frantar et al. 2021 (arXiv:2107.03356). The equations are those of the authors' code; the inclusion of weight
decay in g was not checked against a source.
"""

import torch
from torch import Tensor
from torch.optim.optimizer import ParamsT

from decentral.optim.base import DenseOptimizer, Group, add_weight_decay
from decentral.optim.options import COUNT, POSITIVE, OptionError, check_options


class MFAC(DenseOptimizer):
    """Implements M-FAC, with one matrix F for all groups; parameters are float32 or float64.

    Args:
        history: m; the state takes the memory of that many models. 0 gives SGD with the learning rate lr / damping.
        damping: see the equations; all groups must have the same `damping` and `history`.
        momentum: momentum of the preconditioned direction.
        weight_decay: L2 penalty, which is added to the gradient.
    """

    def __init__(
        self,
        params: ParamsT,
        lr: float = 1e-3,
        history: int = 512,
        damping: float = 1e-5,
        momentum: float = 0.0,
        weight_decay: float = 0.0,
    ) -> None:
        own = {"history": history, "damping": damping}
        super().__init__(params, {"lr": lr, "momentum": momentum, "weight_decay": weight_decay, **own})

    def _check(self, options: Group) -> None:
        check_options(options, history=COUNT, damping=POSITIVE)
        first = self.param_groups[0] if self.param_groups else options
        for name in ("history", "damping"):
            if options[name] != first[name]:
                raise OptionError(
                    f"found groups with {name}={first[name]} and {options[name]}; required: the same value in all "
                    "groups"
                )

    def _update(self) -> None:
        gradients = {x: add_weight_decay(gradient, x, group) for group, x, gradient in self._iterate_gradients()}
        if any(x.element_size() < 4 for x in gradients):
            raise RuntimeError("found parameters of 16 bits; MFAC needs float32 or float64: use torch.autocast instead")
        weights = self._solve(self._record(gradients)) if gradients and self.param_groups[0]["history"] else None
        for group, x, _ in self._iterate_gradients():
            state = self.state[x]
            if weights is None:
                direction = gradients[x] / group["damping"]
            else:
                direction = (weights.to(x) @ state["gradients"][: len(weights)]).view(x.shape)
            if group["momentum"]:
                if "momentum_buffer" not in state:
                    state["momentum_buffer"] = torch.zeros_like(x)
                direction = state["momentum_buffer"].lerp_(direction, 1 - group["momentum"])
            x.add_(direction, alpha=-group["lr"])

    def _record(self, gradients: dict[Tensor, Tensor]) -> int:
        """Replace the oldest row of G, and its products in G G^T; return the row. A missing gradient counts as 0."""
        parameters = [x for group in self.param_groups for x in group["params"]]
        common, history = self._common_state, self.param_groups[0]["history"]
        if "gram" not in common:
            common.update(step=0, gram=parameters[0].new_zeros(history, history))
        row: int = common["step"] % history
        common["step"] += 1
        filled = min(common["step"], history)
        products = common["gram"].new_zeros(filled)
        for x in parameters:
            state = self.state[x]
            if x in gradients:
                if "gradients" not in state:
                    state["gradients"] = x.new_zeros(history, x.numel())
                latest = state["gradients"][row].copy_(gradients[x].reshape(-1))
                products += (state["gradients"][:filled] @ latest).to(products)
            elif "gradients" in state:
                state["gradients"][row].zero_()
        common["gram"][row, :filled] = common["gram"][:filled, row] = products
        return row

    def _solve(self, row: int) -> Tensor:
        """Return the weights of the rows of G so far whose sum is F^-1 times one of them."""
        common, group = self._common_state, self.param_groups[0]
        filled = min(common["step"], group["history"])
        matrix = common["gram"][:filled, :filled].cpu().double() / group["history"]
        matrix.diagonal().add_(group["damping"])
        unit = matrix.new_zeros(filled)
        unit[row] = 1
        # Not Cholesky's method: the rounded products need not be positive definite.
        weights: Tensor = torch.linalg.solve_ex(matrix, unit).result
        return weights
