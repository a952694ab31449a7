"""Scale the learning rate with the batch size: linearly for SGD, and by the square root for Adam-like optimizers.

Both rules apply only while batches are small enough that gradient noise limits the learning rate. For the square-root
rule, see Granziol, Zohren and Roberts 2022 (arXiv:2006.09092).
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
    """Return the factor for `batch_size` on a learning rate that was tuned for batches of `reference` samples.

    Args:
        rule: `linear`, `sqrt`, or an optimizer, whose type selects the rule; it may be an optimizer that
            `decentral.wrap` returned.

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
