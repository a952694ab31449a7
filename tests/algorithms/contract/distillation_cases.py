"""Settings of the distilling methods."""

TRUST = {"name": "trust-distillation", "every": 3, "batch_size": 16}
FEDDF = {"name": "feddf", "every": 3, "batch_size": 16, "steps": 4}
