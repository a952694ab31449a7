"""Runs that need processes of their own.

python -m tests.experiment.preparation.local_settings.programs ranks|device|join FOLDER
"""

import os
import shutil
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch.distributed import PrefixStore

import decentral
from decentral.config import Transport
from decentral.experiment.checkpoint.resume import ResumePoint
from decentral.experiment.comparison.compare import Recording
from decentral.experiment.main_method import run_main_method
from decentral.nn import WeightMatching
from decentral.runtime.launch.launchers.detection import detect_launcher
from decentral.runtime.launch.world import World
from tests.experiment.checkpoint.runs import silent
from tests.experiment.preparation.local_settings.cases import (
    CASES,
    FOR_DDP,
    ON_RANKS,
    OPTIMIZERS,
    SECTIONS,
    build_place,
)
from tests.integrations.loop.model.sparse_loops import check_wrapped_loop
from tests.nn.matched_models import ROWS, around
from tests.optim.small_problem import build, differentiate, draw, train


def run_on_ranks(folder: Path) -> None:
    """As one of four ranks, stop and resume some cases, and run some by DDP."""
    world = World.join(detect_launcher(), Transport(), 4, 0)

    def run(case: str, name: str, checkpoint_name: str | None = None, **changes: Any) -> None:
        (out := folder / name).mkdir(exist_ok=True)
        experiment = build_place(folder / f"rank-{world.rank}", case).experiment(**changes)
        store = PrefixStore(f"{name}/{checkpoint_name}", world.store)
        store.set(f"ready/{world.rank}", "")
        store.wait([f"ready/{rank}" for rank in range(4)])
        run_main_method(
            replace(world, store=store, transport=experiment.transport),
            experiment,
            Recording(out, "", silent, writes=world.rank == 0),
            ResumePoint(out, checkpoint_name) if checkpoint_name else None,
        )

    for case in ON_RANKS:
        run(case, case, rounds=5)
        run(case, case, "round-5")
    for case in FOR_DDP:
        run(case, f"{case}-ddp", algorithm="ddp", checkpoint={}, diagnostics=[])
    growing = {"name": "norm-test", "max_size": 64}
    run("divebatch", "asynchronous", algorithm="ad-psgd", adaptive_batch=growing, rounds=14)


def run_on_device(folder: Path) -> None:
    """Simulate each case on a GPU: at once, and again from a checkpoint."""
    os.environ["CUDA_VISIBLE_DEVICES"] = "0"  # `wrap` refuses ranks that share one of several GPUs
    for case in CASES:
        place = build_place(folder, case)
        shutil.copytree(place.simulate(case, device="cuda"), folder / f"{case}-resumed")
        place.simulate(f"{case}-resumed", device="cuda", resume="round-5")
    for kind in SECTIONS:
        check_wrapped_loop(folder, kind, "dsgd", "cuda")
    assert WeightMatching(around(lambda _, h: h).to("cuda"), ROWS.to("cuda")).unit_count == 19


def run_uneven_loops(folder: Path) -> None:
    """Train by ddp with clipping, for more steps on higher ranks; join; and write the model of three steps later."""
    decentral.init()
    for case in OPTIMIZERS:
        model, optimizer = decentral.wrap(model := draw(), build(case, model.parameters()), algorithm="ddp")
        for _ in range(2 + 3 * decentral.rank()):
            differentiate(model)
            torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
        decentral.finish_steps(model)
        (folder / f"{case}-{decentral.rank()}").write_bytes(train(model, optimizer, 3).numpy().tobytes())


if __name__ == "__main__":
    torch.set_num_threads(1)
    {"ranks": run_on_ranks, "device": run_on_device, "join": run_uneven_loops}[sys.argv[1]](Path(sys.argv[2]))
