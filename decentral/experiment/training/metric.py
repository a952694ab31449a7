"""A further score: of the test loss, or by the user's own function from the outputs and targets of all test samples."""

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


@dataclass(frozen=True)
class Metric:
    """A function and its options."""

    section: config.Metric
    function: Callable[..., Any]
    options: Mapping[str, Any]

    @property
    def needs_outputs(self) -> bool:
        """False if the function takes the test loss."""
        return self.section.name not in OF_LOSS

    def compute(self, outputs: Tensor, targets: Tensor) -> float:
        """Compute the score of outputs `(K, classes)` for targets `(K,)`, or of numbers `(M, ...)`; NaN if it has none.

        A model that diverges may have outputs that the function refuses, so an error does not end the run.
        """
        try:
            return self.call(outputs, targets)
        except ConfigError as error:
            warnings.warn(f"{error}; this score is recorded as null", stacklevel=2)
            return math.nan

    def call(self, outputs: Tensor, targets: Tensor) -> float:
        """Call the function as `compute` does.

        Raises:
            ConfigError: it fails, or does not return a number.
        """
        try:
            found = self.function(outputs, targets, **self.options)
        except Exception as error:
            raise ConfigError(f"{self.section.name} failed: {describe_error(error)}", self.section.path) from error
        if isinstance(found, Tensor) and found.numel() == 1:
            found = found.item()
        if not isinstance(found, SupportsFloat) or isinstance(found, Tensor):
            kind = f"a tensor of shape {tuple(found.shape)}" if isinstance(found, Tensor) else type(found).__name__
            raise ConfigError(f"{self.section.name} returned {kind}; required: one number", self.section.path)
        return float(found)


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
