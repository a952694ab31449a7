"""AdaGradNorm: SGD with one adaptive step size for the whole model.

    x -= lr g / sqrt(b0^2 + sum of ||g||^2 over all steps, this one included)

Reference: Lau et al. 2024 (arXiv:2402.11215), whose code has a sum for each output channel instead of this single one.
"""

from typing import Any

import torch
from torch.optim.optimizer import ParamsT

from decentral.optim.base import DenseOptimizer, Group, add_weight_decay
from decentral.optim.options import POSITIVE, check_options


class AdaGradNorm(DenseOptimizer):
    """Implements AdaGradNorm; the norm is taken over all parameter groups.

    Args:
        lr: learning rate, which is also the maximum length of a step.
        initial_accumulator_value: b0^2.
        weight_decay: L2 penalty, which is added to the gradient.
    """

    def __init__(
        self, params: ParamsT, lr: float = 1.0, initial_accumulator_value: float = 0.01, weight_decay: float = 0.0
    ) -> None:
        defaults = {"lr": lr, "initial_accumulator_value": initial_accumulator_value, "weight_decay": weight_decay}
        super().__init__(params, defaults)

    def _check(self, options: Group) -> None:
        check_options(options, initial_accumulator_value=POSITIVE)

    def _update(self) -> None:
        steps = [(group, x, add_weight_decay(gradient, x, group)) for group, x, gradient in self._iterate_gradients()]
        if not steps:
            return
        norms = [torch.linalg.vector_norm(g, dtype=torch.promote_types(g.dtype, torch.float32)) for _, _, g in steps]
        square = torch.stack([norm.to(norms[0].device) for norm in norms]).square().sum()
        total = self._common_state["sum"] = square + self._common_state.get("sum", 0.0)
        for group, x, gradient in steps:
            x.addcmul_(gradient, (total + group["initial_accumulator_value"]).rsqrt().to(x), value=-group["lr"])

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state. The accumulator keeps its precision; torch would cast it to the dtype of 16-bit parameters."""
        super().load_state_dict(state_dict | {"state": {}})
        first = next(x for group in self.param_groups for x in group["params"])
        for saved in state_dict["state"].values():
            if "sum" in saved:
                self._common_state["sum"] = saved["sum"].to(first.device)
