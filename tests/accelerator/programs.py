"""Programs for a process whose torch has the second device: `python -m tests.accelerator.programs NAME`.

Each prints one JSON mapping, from the name of a method to whether it has passed.
"""

import json
import os
import sys
import traceback
import warnings
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

from decentral.errors import ConfigError
from decentral.interface import double_precision
from tests.accelerator import device
from tests.experiment.checkpoint import test_resume
from tests.local_training.methods import EIGHT_ROUNDS
from tests.wrapping import test_against_simulator as wrapped
from tests.wrapping import test_survival

OTHER_SUMS = {"nadam", "batch norm"}
"""Torch computes them in another order of operations on accelerators."""


def run_wrapped_loops(folder: Path) -> dict[str, bool]:
    """Train a user's loop with every method that can be wrapped, on the CPU and on the device."""
    found = {}
    for name, algorithm in {**wrapped.GROUPED, **wrapped.MORE}.items():
        optimizer = wrapped.BARE if algorithm in wrapped.OWNING.values() else wrapped.DIGITS["optimizer"]
        topology = "tree" if algorithm["name"] == "relay-sgd" else "ring"
        # On the device, parameters behind an odd number of others are copies.
        model = {"name": "mlp", "hidden": [33]}
        ready = wrapped.prepared(folder, algorithm, optimizer=optimizer, topology=topology, model=model)
        one, other = (wrapped.in_ordinary_loops(ready, algorithm, 6, device=place) for place in ("cpu", device.NAME))
        # On some processors, the last bit of a product of matrix and vector depends on their alignment.
        tolerance = 1e-6 if name in ("power-gossip", "powersgd") else 0
        found[name] = all((x - y).abs().max() <= tolerance for x, y in zip(one, other, strict=True))
    return found


def resume_runs(folder: Path) -> dict[str, bool]:
    """Simulate every method on the device: at once, and again from a checkpoint."""
    found = {}
    for number, (name, variation) in enumerate(test_resume.VARIATIONS.items()):
        if name in test_resume.OPTIONS:
            continue
        (own := folder / str(number)).mkdir()
        place = test_resume.Place(own, **variation | EIGHT_ROUNDS, device=device.NAME)
        on_cpu = test_resume.models(place.simulate("cpu", device="cpu", checkpoint={}, diagnostics=[]))
        whole = test_resume.models(place.simulate("run"))
        resumed = test_resume.models(place.simulate("run", resume="round-5"))
        found[name] = resumed == whole and (whole == on_cpu or name in OTHER_SUMS)
    return found


def run_without_float64(folder: Path) -> dict[str, bool]:
    """Simulate every method on a device that refuses float64, as mps does; print what fails."""
    os.environ["TEST_DEVICE_LACKS_FLOAT64"] = "1"
    double_precision.WITHOUT_FLOAT64.add(device.NAME)
    found = {}
    for number, (name, variation) in enumerate(test_resume.VARIATIONS.items()):
        (own := folder / str(number)).mkdir()
        try:
            test_resume.Place(own, **variation, device=device.NAME, rounds=5, evaluate_every=5).simulate("run")
            found[name] = "dtype" not in variation
        except (ConfigError, TypeError) as error:
            found[name] = "dtype" in variation and "has no float64; use `dtype: float32`" in str(error)
            if not found[name]:
                traceback.print_exc(limit=-2)
    return found


def survive_in_wrapped_loops(_: Path) -> dict[str, bool]:
    """Kill and restart a rank of each method that survives, over gloo; the models need not be those of the CPU."""
    for name in test_survival.SURVIVING:
        test_survival.check_survival(name, device.NAME, "gloo")
    return dict.fromkeys(test_survival.SURVIVING, True)


PROGRAMS: dict[str, Callable[[Path], dict[str, bool]]] = {
    "wrapped": run_wrapped_loops,
    "surviving": survive_in_wrapped_loops,
    "resumed": resume_runs,
    "without float64": run_without_float64,
}

if __name__ == "__main__":
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    os.fsync = lambda _: None  # or checkpoints would wait for the disk
    device.register()
    with TemporaryDirectory() as temporary:
        sys.stdout.write(json.dumps(PROGRAMS[sys.argv[1]](Path(temporary))) + "\n")
