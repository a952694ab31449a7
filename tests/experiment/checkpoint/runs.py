"""Settings of every method for runs that are stopped and resumed, and what those runs write."""

import json
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import yaml

from decentral.algorithms import ALGORITHMS, TOKEN_METHODS
from decentral.config import Experiment
from decentral.config.loading import load_experiment
from decentral.experiment.checkpoint.resume import ResumePoint, select_checkpoint
from decentral.experiment.comparison.compare import Recording
from decentral.experiment.main_method import run_main_method, simulate_main_method
from decentral.experiment.preparation.prepared_run import prepare_main_method
from decentral.experiment.results.comparison import Evaluation
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks

NODES = 3

TREE: dict[str, Any] = {
    "name": "resumed",
    "nodes": NODES,
    "rounds": 14,
    "batch_size": 16,
    "evaluate_every": 4,
    "data": "digits",
    "partition": {"name": "dirichlet", "alpha": 1.0},
    "model": {"name": "mlp", "hidden": [8]},
    "optimizer": {"lr": 0.1, "momentum": 0.9},
    "topology": "ring",
    "algorithm": "dsgd",
    "checkpoint": {"every": 5},
}

USERS_CODE = '''
from dataclasses import dataclass, field
import torch
from torch import nn
from decentral.interface.algorithm import Algorithm, State

def dropout():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 12), nn.Dropout(0.5), nn.Linear(12, 10))

def normed():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 12), nn.BatchNorm1d(12), nn.ReLU(), nn.Linear(12, 10))

@dataclass(slots=True)
class Memory:
    last: torch.Tensor
    seen: dict = field(default_factory=dict)

@dataclass(slots=True)
class OwnState(State):
    memory: Memory
    random: torch.Generator
    steps: int = 0

@dataclass(frozen=True, kw_only=True)
class Remembering(Algorithm):
    """Momentum of its own, noise of its own, what it heard from each neighbor, and a counter."""

    def init(self, x, peer):
        local = self.local.bind(x, peer.layout)
        return OwnState(x, local, Memory(torch.zeros_like(x)), peer.generator("noise"))

    async def step(self, state, peer):
        loss, gradient = await peer.gradient(state.x)
        noise = torch.randn(len(state.x), generator=state.random, dtype=state.x.dtype).to(state.x.device)
        state.memory.last = 0.5 * state.memory.last + gradient + 1e-3 * noise
        state.steps += 1
        state.local.step(state.memory.last / state.steps**0.5)
        heard = await peer.exchange((state.x,))
        for node, (theirs,) in heard.items():
            before = state.memory.seen.get(node, state.x)
            state.memory.seen[node] = theirs.clone()
            state.x.add_(before - state.x, alpha=0.2)
        return loss
'''

COSINE = {"lr": 0.1, "schedule": {"name": "cosine", "rounds": 13, "warmup": 3}}
PAIRS = "matchings"
DROP = {"lr": 0.05, "weight_decay": 0.01, "schedule": {"name": "step", "at": [8, 12]}}

CONTROLLED = {"name": "consensus-control", "of": "qg-dsgdm", "target": 0.2, "relative": True}
COLUMNS = {"name": "star", "weights": "column-stochastic"}
APART = {"name": "double_binary_trees", "apart": True}

VARIATIONS: dict[str, dict[str, Any]] = {
    "adapt-then-combine": {"algorithm": {"name": "dsgd", "order": "adapt-then-combine"}},
    "combine-then-adapt": {"algorithm": {"name": "dsgd", "order": "combine-then-adapt"}},
    "adapt-while-communicate": {"algorithm": {"name": "dsgd", "order": "adapt-while-communicate"}},
    "every third round": {"algorithm": {"name": "dsgd", "every": 3}},
    "traveling": {"algorithm": {"name": "dsgd", "every": 3, "overlap": 3}},
    "traveling choco": {
        "algorithm": {"name": "dsgd", "every": 3, "overlap": 3, "mixer": "public-copies", "compression": "sign"},
        "clock": {"gradient_s": 0.01},
    },
    "allreduce": {"algorithm": "allreduce"},
    "own algorithm": {"algorithm": "resumed_code:Remembering"},
    "tracking": {"algorithm": {"name": "gradient-tracking", "order": "adapt-while-communicate"}, "optimizer": COSINE},
    "tracking, mixed": {"algorithm": "gradient-tracking"},
    "tracking, atc": {"algorithm": {"name": "gradient-tracking", "order": "adapt-then-combine"}},
    "d2": {"algorithm": "d2", "optimizer": {**COSINE, "momentum": 0.5}},
    "exact diffusion": {"algorithm": "exact-diffusion", "optimizer": {**DROP, "momentum": 0.5}},
    "qg-dsgdm": {"algorithm": "qg-dsgdm", "optimizer": DROP},
    "qg-dadam": {"algorithm": "qg-dadam", "optimizer": {"lr": 0.01}},
    "decentlam": {"algorithm": "decentlam", "optimizer": DROP},
    "slowmo": {"algorithm": {"name": "slowmo", "every": 4}, "optimizer": {**COSINE, "momentum": 0.5}},
    "momentum tracking": {"algorithm": {"name": "momentum-tracking", "momentum": 0.5}, "optimizer": DROP},
    "gut": {"algorithm": "gut", "optimizer": DROP},
    "qg-gutm": {"algorithm": "qg-gutm", "optimizer": DROP},
    "consensus control": {"algorithm": CONTROLLED, "optimizer": DROP},
    "gasloc": {"algorithm": {"name": "gasloc", "every": 4}, "optimizer": {**COSINE, "momentum": 0.5}},
    "noloco": {"algorithm": {"name": "noloco", "every": 4}, "topology": {"name": "complete", "schedule": PAIRS}},
    "sparta": {"algorithm": {"name": "sparta", "fraction": 0.1, "order": "adapt-while-communicate"}},
    "sparseloco": {
        "algorithm": {"name": "sparseloco", "every": 4, "compression": "top-k", "consensus_step": 0.2},
        "topology": {"name": "complete", "schedule": PAIRS},
    },
    "epidemic": {"algorithm": "epidemic", "topology": {"name": "epidemic", "recipients": 1, "balanced": False}},
    "diloco": {"algorithm": {"name": "diloco", "every": 4}},
    "fedavg": {"algorithm": {"name": "fedavg", "every": 4}},
    "power gossip": {"algorithm": {"name": "power-gossip", "rank": 2}},
    "power gossip, awc": {"algorithm": {"name": "power-gossip", "order": "adapt-while-communicate"}},
    "lead": {"algorithm": "lead", "optimizer": DROP},
    "motef": {"algorithm": {"name": "motef", "compression": {"name": "low-rank"}, "consensus_step": 0.2}},
    "deepsqueeze": {"algorithm": {"name": "deepsqueeze", "compression": "sign", "consensus_step": 0.2}},
    "ecd": {"algorithm": {"name": "ecd", "compression": "int8"}},
    "powersgd": {"algorithm": {"name": "powersgd", "every": 3}, "optimizer": COSINE},
    "ef14": {"algorithm": {"name": "ef14", "compression": {"name": "random-k", "shared": False}}, "optimizer": COSINE},
    "ef21-sgdm": {"algorithm": {"name": "ef21-sgdm", "double": True, "compression": "low-rank"}},
    "econtrol": {"algorithm": "econtrol", "optimizer": DROP},
    "ec-sgd-diana": {"algorithm": "ec-sgd-diana", "optimizer": DROP},
    "sgp": {"algorithm": "sgp", "topology": COLUMNS, "optimizer": {**DROP, "momentum": 0.5}},
    "sgp, awc": {"algorithm": {"name": "sgp", "order": "adapt-while-communicate"}, "topology": COLUMNS},
    "sgp, overlapped": {"algorithm": {"name": "sgp", "delay": 2}, "topology": COLUMNS},
    "relay-sgd": {"algorithm": "relay-sgd", "topology": "tree", "optimizer": {**COSINE, "momentum": 0.5}},
    "relay-sgd, updates": {"algorithm": {"name": "relay-sgd", "form": "updates"}, "topology": "tree"},
    "relay-sgd, two trees": {"algorithm": {"name": "relay-sgd", "form": "start", "trees": 2}, "topology": APART},
    "adam": {"optimizer": {"name": "torch.optim.Adam", "lr": 0.01}},
    "adamw": {"optimizer": {"name": "torch.optim.AdamW", "lr": 0.01, "weight_decay": 0.1}},
    "choco": {"algorithm": {"name": "choco", "every": 3, "compression": "top-k", "consensus_step": 0.2}},
    "beer": {"algorithm": {"name": "beer", "compression": "top-k", "consensus_step": 0.2}},
    "dcd": {"algorithm": {"name": "dcd", "compression": "int8"}},
    "hierarchical": {"algorithm": {"name": "hierarchical", "group": 1, "every": 2}},
    "ef21": {"algorithm": {"name": "ef21", "compression": "top-k"}},
    "dqsgd": {"algorithm": "dqsgd", "optimizer": DROP},
    "diana": {"algorithm": "diana", "optimizer": DROP},
    "mcgd": {"algorithm": {"name": "mcgd", "step_by": "adam", "tokens": 2}, "optimizer": DROP},
    "sa-srrw": {"algorithm": {"name": "sa-srrw", "visits": 3, "tokens": 2, "meeting": "average"}, "optimizer": DROP},
    "walkman": {"algorithm": "walkman", "optimizer": DROP},
    "token gossip": {"algorithm": {"name": "token-gossip", "tokens": 2}, "optimizer": COSINE},
    "token exchange": {"algorithm": {"name": "token-exchange", "tokens": 2}, "optimizer": DROP},
    "delayed": {"algorithm": {"name": "delayed-dsgd", "delay": 3}, "optimizer": COSINE},
    "local descent": {"algorithm": {"name": "local-descent", "every": 4}},
    "muloco": {
        "algorithm": {"name": "diloco", "every": 4},
        "optimizer": {"name": "decentral.optim.Muon", "lr": 0.01},
    },
    "rmsprop": {"optimizer": {"name": "torch.optim.RMSprop", "lr": 0.01, "momentum": 0.5}},
    "nadam": {"optimizer": {"name": "torch.optim.NAdam", "lr": 0.01}},
    "dropout": {"model": "resumed_code:dropout"},
    "batch norm": {"model": "resumed_code:normed"},
    "float64": {"dtype": "float64"},
    "quadratics": {
        "data": "quadratics",
        "partition": None,
        "model": {"name": "linear", "bias": False},
        "dtype": "float64",
    },
}


def methods_of(variations: dict[str, dict[str, Any]]) -> set[str]:
    sections = [variation.get("algorithm", "dsgd") for variation in variations.values()]
    return {section if isinstance(section, str) else section["name"] for section in sections}


VARIATIONS |= {
    name: {"algorithm": name} | ({"optimizer": DROP} if method.replaces_optimizer else {})
    for name, method in {**ALGORITHMS, **TOKEN_METHODS}.items()
    if name not in methods_of(VARIATIONS)
}

OPTIONS = {
    "combine-then-adapt",
    "every third round",
    "traveling choco",
    "tracking, mixed",
    "tracking, atc",
    "power gossip, awc",
    "sgp, awc",
    "sgp, overlapped",
    "relay-sgd, updates",
    "relay-sgd, two trees",
    "adam",
    "rmsprop",
    "nadam",
    "muloco",
    "float64",
}
"""Further options of what another variation has already, for `make test-long`."""


def silent(name: str, row: Evaluation) -> None:
    pass


class Place:
    """A folder with an experiment file and its runs.

    It is the current one during a run. Checkpoints do not list the user's code: the search of all modules that the
    tests have imported takes as long as a short run.
    """

    def __init__(self, folder: Path, **changes: Any) -> None:
        self.folder = folder
        (folder / "resumed_code.py").write_text(USERS_CODE)
        self.changes = changes

    def experiment(self, **more: Any) -> Experiment:
        path = self.folder / "experiment.yaml"
        path.write_text(yaml.safe_dump(TREE | self.changes | more))
        return load_experiment(path).experiment

    @contextmanager
    def enter(self) -> Iterator[None]:
        with chdir(self.folder), patch("decentral.experiment.checkpoint.resume.digest_user_files", lambda *_: {}):
            yield

    def simulate(self, name: str, *, resume: str | None = None, **more: Any) -> Path:
        experiment, run = self.experiment(**more), self.folder / name
        run.mkdir(exist_ok=True)
        ready = prepare_main_method(experiment)
        origin = select_checkpoint(ResumePoint(run, resume or None)) if resume is not None else None
        with self.enter():
            simulate_main_method(ready, run, "decentral simulate experiment.yaml", silent, origin)
        return run

    def on_ranks(self, name: str, *, resume: str | None = None, wire: str = "gloo", **more: Any) -> Path:
        """Where the transport is beside the point, the wire "shared-memory" takes half the time."""
        experiment, run = self.experiment(**more), self.folder / name
        run.mkdir(exist_ok=True)
        origin = select_checkpoint(ResumePoint(run, resume or None)) if resume is not None else None

        def work(world: World) -> None:
            recording = Recording(run, "decentral train experiment.yaml", silent, writes=world.rank == 0)
            run_main_method(world, experiment, recording, origin)

        with self.enter():
            on_ranks(NODES, work, 60.0, wire, survive=experiment.transport.survive)
        return run


def models(run: Path) -> list[bytes]:
    return [(run / "models" / f"node-{node}.safetensors").read_bytes() for node in range(NODES)]


def metrics(run: Path) -> list[dict[str, Any]]:
    """But for the seconds."""
    rows = [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]
    return [{key: value for key, value in row.items() if key != "seconds"} for row in rows]


def assert_same(one: Path, other: Path) -> None:
    assert models(one) == models(other)
    assert metrics(one) == metrics(other)
