"""Runs of every case that need processes of their own: `python -m tests.optim.programs ranks|device|join FOLDER`."""

import sys
from dataclasses import replace
from pathlib import Path

import torch
from torch.distributed import PrefixStore

import decentral
from decentral.config import Transport
from decentral.experiment.compare import Recording
from decentral.experiment.main_method import run_main_method
from decentral.experiment.resume import ResumePoint
from decentral.launch.detection import detect_launcher
from decentral.launch.world import World
from tests.experiment.test_resume import Place, silent
from tests.optim.cases import CASES
from tests.optim.test_torch_behavior import build, differentiate, draw, train


def run_on_ranks(folder: Path) -> None:
    """As one of four ranks, stop and resume each case; and run it by DDP."""
    world = World.join(detect_launcher(), Transport(), 4, 0)
    (own := folder / f"rank-{world.rank}").mkdir()
    stages = [("gossip", {"rounds": 10}), ("gossip", {}), ("ddp", {"algorithm": "ddp", "checkpoint": {}, "rounds": 7})]
    for case, optimizer in CASES.items():
        for stage, (name, changes) in enumerate(stages):
            (run := folder / f"{case}-{name}").mkdir(exist_ok=True)
            experiment = Place(own, nodes=4, optimizer=optimizer).experiment(**changes)
            store = PrefixStore(f"{case}/{stage}", world.store)
            store.set(f"ready/{world.rank}", "")
            store.wait([f"ready/{rank}" for rank in range(4)])
            recording = Recording(run, experiment, "", silent, writes=world.rank == 0)
            run_main_method(
                replace(world, store=store, lasting_store=store),
                recording,
                None if changes else ResumePoint(run, "round-10"),
            )


def run_on_device(folder: Path) -> None:
    """Simulate each case on the second device: at once, and with a stop."""
    from tests.accelerator import device

    device.register()
    for case, optimizer in CASES.items():
        place = Place(folder, optimizer=optimizer, device=device.NAME)
        place.simulate(f"{case}-whole")
        place.simulate(f"{case}-stopped", rounds=10)
        place.simulate(f"{case}-stopped", resume="")


def run_uneven_loops(folder: Path) -> None:
    """Train by ddp with clipping, for more steps on higher ranks; join; and write the model of three steps later."""
    decentral.init()
    for case in CASES:
        model, optimizer = decentral.wrap(model := draw(), build(case, model.parameters()), algorithm="ddp")
        for _ in range(2 + 3 * decentral.rank()):
            differentiate(model)
            torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
        decentral.join(model)
        (folder / f"{case}-{decentral.rank()}").write_bytes(train(model, optimizer, 3).numpy().tobytes())


if __name__ == "__main__":
    {"ranks": run_on_ranks, "device": run_on_device, "join": run_uneven_loops}[sys.argv[1]](Path(sys.argv[2]))
