"""The experiment's `metric`: a score that evaluations report in addition to loss and accuracy.

A built-in metric is a function of the test loss. The user's own is a function of the outputs and targets of all test
samples.
"""

import math
import warnings
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, SupportsFloat

from torch import Tensor

from decentral import config
from decentral.config.user_code import describe_error, import_function, validate_options
from decentral.errors import ConfigError

OF_LOSS: dict[str, Callable[[float], float]] = {"loss": float, "perplexity": lambda loss: math.exp(min(loss, 709))}
"""The built-in metrics, as functions of the test loss; above 709, the exponential would overflow."""


@dataclass(frozen=True)
class Metric:
    """The function that computes an experiment's metric, with the options to call it with."""

    section: config.Metric
    function: Callable[..., Any]
    options: Mapping[str, Any]

    @property
    def needs_outputs(self) -> bool:
        """Whether the function takes the model's outputs and the targets; if not, it takes the test loss."""
        return self.section.name not in OF_LOSS

    def compute(self, outputs: Tensor, targets: Tensor) -> float:
        """Return the score; if the function fails, warn and return NaN.

        A model that diverges may have outputs that the function refuses, so an error does not end the run.

        Args:
            outputs: `(K, classes)` for classification, `(M, ...)` for regression.
            targets: `(K,)` for classification, `(M, ...)` for regression.
        """
        try:
            return self.call(outputs, targets)
        except ConfigError as error:
            warnings.warn(f"{error}; this score is recorded as null", stacklevel=2)
            return math.nan

    def call(self, outputs: Tensor, targets: Tensor) -> float:
        """Return the score like `compute`, but raise an error where `compute` warns.

        Raises:
            ConfigError: the function fails, or does not return a number.
        """
        try:
            score = self.function(outputs, targets, **self.options)
        except Exception as error:
            raise ConfigError(f"{self.section.name} failed: {describe_error(error)}", self.section.path) from error
        if isinstance(score, Tensor) and score.numel() == 1:
            score = score.item()
        if not isinstance(score, SupportsFloat) or isinstance(score, Tensor):
            kind = f"a tensor of shape {tuple(score.shape)}" if isinstance(score, Tensor) else type(score).__name__
            raise ConfigError(f"{self.section.name} returned {kind}; required: one number", self.section.path)
        return float(score)


def load_metric(section: config.Metric | None, folder: Path) -> Metric | None:
    """Import the function of an experiment's metric, and check its options.

    Raises:
        ConfigError: there is no such function, or it does not take the options.
    """
    if section is None:
        return None
    if section.name in OF_LOSS:
        for key in section.options:
            raise ConfigError(f"unknown key; {section.name} takes only target", (*section.path, key))
        return Metric(section, OF_LOSS[section.name], {})
    function = import_function(section.name, folder, section.path)
    return Metric(section, function, validate_options(function, section.options, section.path, positional=2))
