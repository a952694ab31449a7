"""Sections for runs with weight matching."""

from typing import Any

DRIFTING: dict[str, Any] = {
    "optimizer": {"name": "torch.optim.Adam", "lr": 0.5},
    "partition": {"name": "dirichlet", "alpha": 0.1},
    "algorithm": {"name": "dsgd", "every": 4},
    "model": "resumed_code:normed",
}
"""Steps so large that units move after a few."""
ORDERS = ("adapt-then-combine", "combine-then-adapt", "adapt-while-communicate")
MIXING = [*({"name": "dsgd", "order": order, "every": 4} for order in ORDERS), {"name": "fedavg", "every": 4}]
