"""The learning rate follows the batch size: linearly for SGD, as its square root for Adam and its kin.

Both rules hold only while batches are small enough for noise to limit the rate; for the second see Granziol, Zohren
and Roberts 2022 (arXiv:2006.09092).
"""

from torch.optim import Optimizer

from decentral.interface.optimizer_state import unwrap_optimizer

_EXPONENTS = {"linear": 1.0, "sqrt": 0.5}
_ADAPTIVE = ("Adam", "AdamW", "Adamax", "NAdam", "RAdam", "RMSprop", "Adagrad", "Adafactor", "AdaBelief", "DiffGrad")
_RULES = {"sgd": "linear", "asgd": "linear"} | {name.lower(): "sqrt" for name in _ADAPTIVE}


def find_scaling_rule(kind: type) -> str | None:
    """Return `linear` or `sqrt` by the name of an optimizer's class or of a base class; None if none is known."""
    return next((_RULES[name] for base in kind.__mro__ if (name := base.__name__.lower()) in _RULES), None)


def compute_lr_factor(rule: str | Optimizer, batch_size: float, reference: float) -> float:
    """Return the factor on a learning rate that suits batches of `reference` samples.

    Args:
        rule: `linear`, `sqrt`, or the optimizer whose rule to take; it may be one that `decentral.wrap` returned.

    Raises:
        ValueError: the rule is unknown, or a size is not positive.

    Example:
        >>> compute_lr_factor(optimizer, batch_size=128, reference=32)
        4.0
    """
    name = rule
    if not isinstance(name, str):
        kind = type(unwrap_optimizer(getattr(name, "inner", name)))
        name = find_scaling_rule(kind) or kind.__name__
    if name not in _EXPONENTS:
        raise ValueError(f"found {name}, for which no rule is known; give 'linear' or 'sqrt'")
    if not (batch_size > 0 and reference > 0):
        raise ValueError(f"found batch_size={batch_size}, reference={reference}; required: both positive")
    return float((batch_size / reference) ** _EXPONENTS[name])
