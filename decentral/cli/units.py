"""Parse the quantities of options: `100mbit` and `10ms` with the units of `tc`, `10M` parameters, `40MB`."""

import re

from decentral.errors import ConfigError

_BITS_S = {"bit": 1.0, "kbit": 1e3, "mbit": 1e6, "gbit": 1e9}
_COUNT = {"": 1.0, "k": 1e3, "m": 1e6, "b": 1e9}
_BYTES = {"": 1.0, "b": 1.0, "kb": 1e3, "mb": 1e6, "gb": 1e9}
_SECONDS = {"us": 1e-6, "ms": 1e-3, "s": 1.0}


def parse_rate(option: str, text: str) -> float:
    """Parse a bandwidth such as `100mbit` into bits per second.

    Raises:
        ConfigError: the text is not a bandwidth, or zero.
    """
    return _read(option, text, _BITS_S, "a bandwidth such as 100mbit or 1gbit (bit, kbit, mbit, gbit)")


def parse_duration(option: str, text: str, *, zero: bool = False) -> float:
    """Parse a time such as `10ms` into seconds.

    Raises:
        ConfigError: the text is not a time, or zero although `zero` is False.
    """
    return _read(option, text, _SECONDS, "a time such as 10ms or 0.5s (us, ms, s)", zero=zero)


def parse_parameters(option: str, text: str) -> float:
    """Parse a number of parameters such as `10M`.

    Raises:
        ConfigError: the text is not a number of parameters, or zero.
    """
    return _read(option, text, _COUNT, "a number of parameters such as 4810, 10M or 1.5B (k, M, B)")


def parse_size(option: str, text: str) -> float:
    """Parse a size such as `40MB` into bytes.

    Raises:
        ConfigError: the text is not a size, or zero.
    """
    return _read(option, text, _BYTES, "a size such as 40MB (B, kB, MB, GB)")


def _read(option: str, text: str, units: dict[str, float], required: str, *, zero: bool = False) -> float:
    found = re.fullmatch(r"([0-9]{1,12}(?:\.[0-9]{1,12})?)(" + "|".join(units) + ")", text.strip().lower())
    if found is None or not (zero or float(found[1])):
        raise ConfigError(f"{option} {text}: must be {required}{'' if zero else ', above zero'}")
    return float(found[1]) * units[found[2]]
