"""The error for methods that need access to the samples. A user's loop gives only the gradients of minibatches."""

from typing import NoReturn

from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm


def refuse_samples(method: Algorithm, awaited: str = "") -> NoReturn:
    """Raise ConfigError for a method that needs samples; `awaited` names the computation it awaits, if known."""
    subject = type(method.stepping_method).__name__
    if awaited:
        subject += f" awaits {awaited}, so it"
    raise ConfigError(
        f"{subject} needs access to the samples, but a training loop provides only minibatch gradients; run it from "
        "an experiment file, or use another method",
        ("algorithm",),
    )
