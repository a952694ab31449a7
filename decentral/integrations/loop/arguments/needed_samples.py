"""Refusal of methods that need more of the samples than the user's loop gives: gradients of minibatches."""

from typing import NoReturn

from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm


def refuse_samples(method: Algorithm, awaited: str = "") -> NoReturn:
    """Raise ConfigError for a method that needs samples; `awaited` names its computation, if that is known."""
    found = type(method.stepping_method).__name__ + (f" awaits {awaited}, so it" if awaited else "")
    raise ConfigError(
        f"{found} needs more of the samples than gradients of minibatches, which is all that a training loop "
        "gives; run it from an experiment file, or use another method",
        ("algorithm",),
    )
