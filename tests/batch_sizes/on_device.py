"""`python -m tests.batch_sizes.on_device FOLDER` fails unless resumed runs on the second device equal the CPU's."""

import sys
from pathlib import Path

import torch

from tests.accelerator import device
from tests.batch_sizes.cases import BASE, ON_PROCESSES
from tests.experiment.test_resume import Place, models

if __name__ == "__main__":
    torch.set_num_threads(1)
    device.register()
    for name in ("divebatch", "agreed", "groups"):
        place = Place(Path(sys.argv[1]), **BASE | ON_PROCESSES[name])
        place.simulate(name, rounds=5, device=device.NAME)
        resumed = place.simulate(name, resume="", device=device.NAME)
        assert models(resumed) == models(place.simulate(f"{name} on the CPU")), name
