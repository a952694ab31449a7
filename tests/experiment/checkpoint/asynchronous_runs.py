"""Asynchronous runs that are stopped and resumed."""

import shutil
from pathlib import Path
from typing import Any

CLOCK: dict[str, Any] = {
    "gradient_s": [0.5, 0.125, 0.2],
    "varies": "exponential",
    "latency_s": 0.02,
    "rate_bit_s": 1e6,
    "loss": 0.1,
    "log": True,
}
STEPS: dict[str, Any] = {
    "clock": CLOCK,
    "optimizer": {"lr": 0.1},
    "checkpoint": {"every": 5, "keep": 9},
    "diagnostics": [],
}
TIME: dict[str, Any] = {"duration_s": 4.0, "evaluate_every_s": 0.7, "checkpoint": {"every_s": 1.1, "keep": 9}}
STAR: dict[str, Any] = {"topology": "star"}
DOWN = {
    "crashes": [
        {"node": 1, "from_s": 0.6, "until_s": 1.9, "rejoin": "neighbor"},
        {"node": 2, "every_s": 0.5, "lasting_s": 0.4},
    ],
    "stragglers": [{"node": 0, "every_s": 0.5, "lasting_s": 0.5}],
}

VARIATIONS: dict[str, dict[str, Any]] = {
    "swift": {"algorithm": "swift", "optimizer": {"lr": 0.1, "momentum": 0.9}},
    "swift bounded": {"algorithm": {"name": "swift", "max_delay": 1}},
    "swift for a time": {"algorithm": {"name": "swift", "every": 2}, **TIME},
    "ad-psgd": {"algorithm": "ad-psgd", "model": "resumed_code:normed", "diagnostics": ["gradients"]},
    "ad-psgd bounded, for a time": {"algorithm": {"name": "ad-psgd", "max_delay": 0}, **TIME},
    "async-gradient-push": {"algorithm": "async-gradient-push", "topology": "star"},
    "async-gradient-push bounded": {
        "algorithm": {"name": "async-gradient-push", "max_delay": 1},
        "clock": {**CLOCK, "node_rate_bit_s": 3e5},
    },
    "async-gradient-push, rates by link": {
        "algorithm": "async-gradient-push",
        "clock": {**CLOCK, "rates": [["1mbit", "100kbit", None], [None, "300kbit", None], [None, None, "50kbit"]]},
    },
    "async-gradient-push down": {"algorithm": "async-gradient-push", "clock": {**CLOCK, **DOWN}},
    "swift down, for a time": {"algorithm": "swift", "clock": {**CLOCK, **DOWN}, **TIME, "duration_s": 7.0},
    "ad-psgd, one down for ever": {
        "algorithm": "ad-psgd",
        "clock": {**CLOCK, "crashes": [{"node": 1, "from_s": 1.3}]},
        **TIME,
    },
    "async-sgd": {"algorithm": "async-sgd", **STAR},
    "async-sgd for a time": {"algorithm": {"name": "async-sgd", "max_delay": 1}, **STAR, **TIME},
    "ringmaster": {"algorithm": {"name": "ringmaster", "drop_after": 1}, **STAR},
    "dc-asgd": {"algorithm": {"name": "dc-asgd", "adaptive": True, "assign": "random"}, **STAR},
    "fedasync": {"algorithm": {"name": "fedasync", "every": 3, "assign": "shuffled"}, **STAR},
    "fedbuff": {"algorithm": {"name": "fedbuff", "buffer": 3, "every": 2, "assign": "random"}, **STAR},
    "fedfix for a time": {"algorithm": {"name": "fedfix", "every": 2, "every_s": 0.4}, **STAR, **TIME},
}


def stopped(run: Path, name: str) -> Path:
    """A copy of a run; it is cut back to one of its checkpoints by going on from that."""
    return Path(shutil.copytree(run, run.parent / name))
