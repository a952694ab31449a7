"""Experiments whose batches grow. `python -m tests.batch_sizes.cases FOLDER RANK` is one of four processes."""

import sys
from pathlib import Path
from typing import Any

import torch
import yaml
from torch.distributed import FileStore, PrefixStore  # type: ignore[attr-defined]

from decentral.config import Experiment
from decentral.config.loading import load_experiment
from decentral.experiment.compare import Recording
from decentral.experiment.main_method import run_main_method
from decentral.experiment.resume import ResumePoint, select_checkpoint
from decentral.launch.world import World
from decentral.transport.gloo import create_gloo_device
from tests.experiment.test_resume import TREE, silent

NORM = {"name": "norm-test", "eta": 0.7, "max_size": 64}
AGREED = NORM | {"agree_every": 3}
DIVE = {"name": "divebatch", "delta": 0.6, "samples": 32, "max_size": 64}
FOLLOWS = {"lr": 0.02, "batch_scaling": "auto"}
BASE: dict[str, Any] = {"nodes": 4, "batch_size": 4, "diagnostics": [], "optimizer": {"lr": 0.02}}
CHOCO = {"name": "choco", "compression": "top-k", "consensus_step": 0.2}

ON_PROCESSES: dict[str, dict[str, Any]] = {
    "divebatch": {"adaptive_batch": DIVE},
    "agreed": {"adaptive_batch": AGREED, "optimizer": FOLLOWS},
    "gloo": {"adaptive_batch": AGREED, "transport": "gloo", "topology": "one_peer_exponential"},
    "surviving": {"adaptive_batch": AGREED, "algorithm": CHOCO, "transport": {"name": "gloo", "survive": True}},
    "groups": {"adaptive_batch": AGREED, "optimizer": FOLLOWS, "algorithm": {"name": "hierarchical", "group": 2}},
    "server": {"adaptive_batch": AGREED, "algorithm": {"name": "scaffold", "every": 2}},
    "reference": {"optimizer": {"name": "torch.optim.Adam", "lr": 0.01, "batch_scaling": {"reference": 16}}},
}
UNSTOPPED: dict[str, dict[str, Any]] = {
    "ddp": ON_PROCESSES["agreed"] | {"algorithm": "ddp", "checkpoint": {}},
    "asynchronous": {"adaptive_batch": NORM, "algorithm": "ad-psgd"},
}


def run_rank(folder: Path, rank: int) -> None:
    """Run all cases; stop and resume those of ON_PROCESSES."""
    store, device = FileStore(str(folder / "store"), 4), create_gloo_device(None, one_machine=True)

    def load(changes: dict[str, Any]) -> Experiment:
        (path := folder / f"rank-{rank}.yaml").write_text(yaml.safe_dump(TREE | BASE | changes))
        return load_experiment(path).experiment

    for name, changes in (ON_PROCESSES | UNSTOPPED).items():
        (run := folder / name).mkdir(exist_ok=True)
        for index, rounds in enumerate((5, 14) if name in ON_PROCESSES else (14,)):
            experiment, own = load(changes | {"rounds": rounds}), PrefixStore(f"{name}/{rounds}", store)
            own.set(f"ready {rank}", "")
            own.wait([f"ready {other}" for other in range(4)])
            origin = select_checkpoint(ResumePoint(run, None)) if index else None
            world = World(rank, 4, own, device, experiment.transport)
            run_main_method(world, Recording(run, experiment, "", silent, writes=rank == 0), origin)


if __name__ == "__main__":
    torch.set_num_threads(1)
    run_rank(Path(sys.argv[1]), int(sys.argv[2]))
