"""A section `optimizer:` for each optimizer, with periods so short that a few steps cross them."""

from typing import Any

import torch

CASES: dict[str, dict[str, Any]] = {
    "adabelief": {"name": "adabelief", "lr": 0.01},
    "diffgrad": {"name": "diffgrad", "lr": 0.01},
    "lookahead": {"name": "lookahead", "lr": 0.05, "k": 3, "inner_momentum": "pullback", "of": {"momentum": 0.5}},
    "multilayer-lookahead": {"name": "multilayer-lookahead", "lr": 0.01, "k": [2, 3], "of": "adam"},
    "nested": {"name": "lookahead", "lr": 0.01, "k": 4, "of": {"name": "lookahead", "k": 2, "of": "adabelief"}},
    "rotational-sgd": {"name": "rotational-sgd", "lr": 0.05, "weight_decay": 0.01},
    "rotational-adamw": {"name": "rotational-adamw", "lr": 0.01, "weight_decay": 0.5},
    "rotational-lion": {"name": "rotational-lion", "lr": 0.01, "weight_decay": 1.0},
    "frugal": {"name": "frugal", "lr": 0.005, "every": 3},
    "frugal-blocks": {"name": "frugal", "lr": 0.005, "every": 3, "subspace": "blocks"},
    "frugal-svd": {"name": "frugal", "lr": 0.005, "every": 3, "subspace": "svd"},
    "m-fac": {"name": "m-fac", "lr": 0.02, "history": 4, "damping": 0.1, "momentum": 0.5},
    "adagrad-norm": {"name": "adagrad-norm", "lr": 0.3},
}
if hasattr(torch.optim, "Muon"):
    CASES["muon"] = {"name": "muon", "lr": 0.01}
