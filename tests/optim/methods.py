"""Settings with which each method of the registry runs."""

from typing import Any

from decentral.algorithms import ASYNCHRONOUS_METHODS, HUB_METHODS
from decentral.registry import METHODS
from tests.experiment.test_resume import VARIATIONS, methods_of

SETTINGS: dict[str, dict[str, Any]] = {name: {"algorithm": name} for name in METHODS if name != "ddp"}
for _variation in reversed(VARIATIONS.values()):
    if (_name := methods_of({"": _variation}).pop()) in SETTINGS:
        SETTINGS[_name] = {key: value for key, value in _variation.items() if key != "optimizer"}
SETTINGS |= {
    name: {"algorithm": name, "clock": {"gradient_s": 0.1}, "topology": "star" if name in HUB_METHODS else "ring"}
    for name in (*ASYNCHRONOUS_METHODS, *HUB_METHODS)
}
SETTINGS["ringmaster"]["algorithm"] = {"name": "ringmaster", "drop_after": 1}
SETTINGS["fedfix"]["algorithm"] = {"name": "fedfix", "every": 2, "every_s": 0.4}
SETTINGS |= {
    "consensus-control": {"algorithm": {"name": "consensus-control", "of": "dsgd", "target": 0.2, "relative": True}},
    "robust": {
        "algorithm": {"name": "robust", "of": "dsgd", "aggregation": "geometric-median"},
        "nodes": 4,
        "topology": "complete",
    },
    "monna": {"algorithm": {"name": "monna", "f": 0}},
    "dp-sgd": {"algorithm": {"name": "dp-sgd", "epsilon": 8}, "partition": "iid"},
    "diff2": {"algorithm": {"name": "diff2", "epsilon": 8}, "partition": "iid"},
    "feddf": {"algorithm": {"name": "feddf", "every": 4, "steps": 2}, "unlabeled": 40},
    "trust-distillation": {
        "algorithm": {"name": "trust-distillation", "every": 4, "warmup": 2},
        "unlabeled": 40,
        "model": ["linear", "mlp", "linear"],
    },
}
