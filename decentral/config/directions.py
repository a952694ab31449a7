"""Whether higher or lower values of a score are better. Only a few exact names are known; nothing is guessed."""

import re
from typing import Literal

Direction = Literal["higher", "lower"]

KNOWN_SCORES: dict[str, Direction] = {
    **dict.fromkeys(("accuracy", "acc", "auc", "f1"), "higher"),
    **dict.fromkeys(("loss", "error", "perplexity", "ppl", "mae", "mse", "rmse"), "lower"),
}
_SPLIT = re.compile(r"(?:train|val|valid|validation|eval|test)[_/ ]")


def find_direction(name: str) -> Direction | None:
    """Return which values of a score are better, also after a prefix such as `val_`; None for an unknown name."""
    name = name.lower()
    prefix = _SPLIT.match(name)
    return KNOWN_SCORES.get(name[prefix.end() :] if prefix else name)
