"""Prints whether weight matching on the second device gives what it gives on the CPU; the argument is a folder."""

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import torch

from decentral.nn import WeightMatching
from tests.accelerator import device
from tests.experiment.test_resume import Place, metrics, models
from tests.experiment.test_weight_matching import DRIFTING, MIXING
from tests.nn.matched_models import ROWS, around


def compare_devices(folder: Path) -> Iterator[bool]:
    for number, algorithm in enumerate(MIXING):
        changes = {"algorithm": algorithm, "model": "mlp", "weight_matching": "mixing"}
        place = Place(folder, **DRIFTING | changes)
        one, other = (place.simulate(f"{number}-{name}", device=name) for name in ("cpu", device.NAME))
        yield models(one) == models(other) and metrics(other)[-1]["moved_units"] > 0
    yield WeightMatching(around(lambda _, h: h).to(device.NAME), ROWS.to(device.NAME)).unit_count == 19


if __name__ == "__main__":
    torch.set_num_threads(1)
    device.register()
    sys.stdout.write(json.dumps([*compare_devices(Path(sys.argv[1]))]) + "\n")
