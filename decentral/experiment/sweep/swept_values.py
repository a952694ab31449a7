"""The values of a sweep as its cells and its reports name them."""

import json
from collections.abc import Mapping
from typing import Any

from decentral.config.topology import hide_edges

SEED = "seed"
"""The swept key that gives each seed its own cell."""
SCALING = "scaling"
"""The swept key that says whether the batch grows with the nodes."""


def format_setting(value: Any) -> str:
    """Format the value of a key for a label: a section as its name and options, such as `dirichlet alpha=0.1`."""
    if isinstance(value, Mapping):
        value = hide_edges(value)
        words = [
            format_setting(item) if key == "name" else f"{key}={format_setting(item)}" for key, item in value.items()
        ]
        return " ".join(words)
    if isinstance(value, list):
        return f"[{', '.join(map(format_setting, value))}]"
    return value if isinstance(value, str) else json.dumps(value)
