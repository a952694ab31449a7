"""Checks the numbers that a script gives `decentral.log_metrics`."""

from collections.abc import Mapping
from typing import Any

from decentral.errors import ConfigError


def to_numbers(values: Mapping[str, Any]) -> dict[str, float]:
    """Return numbers by name as floats; tensors and arrays of one element count as numbers.

    Raises:
        ConfigError: there are no values, or a value is not a number.
    """
    if not values:
        raise ConfigError(
            "found decentral.log_metrics() without metrics; pass them by name, as in log_metrics(accuracy=0.9)"
        )
    return {name: _to_number(name, value) for name, value in values.items()}


def _to_number(name: str, value: Any) -> float:
    if not isinstance(value, str):
        try:
            return float(value)
        except (TypeError, ValueError, RuntimeError):
            pass
    raise ConfigError(f"found {name}={value!r:.60} in decentral.log_metrics; required: a number")
