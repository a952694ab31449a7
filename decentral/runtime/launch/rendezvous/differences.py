"""Describes how a process differs from node 0, and reads whether the user lets it take part all the same."""

import os
from collections.abc import Mapping

ALLOW_VARIABLE = "DECENTRAL_ALLOW_CHANGES"
"""Variable that, set to 1, lets a process join although its script, its model's layers or its release differ."""


def allows_changes() -> bool:
    """Whether the user has set `ALLOW_VARIABLE`."""
    return os.environ.get(ALLOW_VARIABLE, "") not in ("", "0")


def find_differences(own: Mapping[str, str], first: Mapping[str, str], separator: str = " is ") -> dict[str, str]:
    """Describe each fact that differs from node 0's, as `layer '1' is Tanh(), where node 0 has ReLU()`, by its name.

    Args:
        own: this process's facts, by name.
        first: node 0's facts, by name.
        separator: the text between a fact's name and its value.
    """
    return {
        name: f"{name}{separator}{own.get(name, 'missing')}, where node 0 has {first.get(name, 'none')}"
        for name in {**first, **own}
        if own.get(name) != first.get(name)
    }
