"""Experiments on two nodes of two ranks; `test_experiments` starts them."""

import shutil
import sys
import warnings
from collections.abc import Iterable
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

import decentral
from decentral.config import Transport
from decentral.config.registry import METHODS, class_of
from decentral.errors import ConfigError
from decentral.experiment.checkpoint.resume import ResumePoint
from decentral.experiment.comparison.compare import Recording
from decentral.experiment.launching.ranks import join_world, stay_in_node
from decentral.experiment.main_method import follow_main_method, run_main_method
from decentral.experiment.preparation.prepared_run import check_transport_support
from decentral.experiment.results.run_folder import create_run_folder
from decentral.runtime.launch.launchers.detection import detect_launcher
from decentral.runtime.launch.nodes.forming import form_nodes
from decentral.runtime.launch.world import World
from tests.algorithms.laws.methods import build_settings, prepare_run
from tests.integrations.trainers.ranks import fork_ranks
from tests.runtime.multirank.differing_methods import find_reason_to_differ
from tests.runtime.multirank.job import NODES, RANKS, flatten

TWO_BY_TWO = {
    "nodes": NODES,
    "ranks_per_node": RANKS,
    "batch_size": 15,
    "evaluate_every": 6,
    "checkpoint": {"every": 6},
}
REFUSALS = "needs whole parameters", "must compute together", "needs one rank per node"


@cache
def join_job() -> World:
    """Return the world of all ranks."""
    experiment = decentral.load(build_settings("dsgd", **TWO_BY_TWO)).experiment
    return join_world(detect_launcher(), experiment, 0).job


def train(settings: dict[str, Any], folder: Path, origin: ResumePoint | None = None) -> None:
    """Do what each rank of `decentral train` does, in the job that is running."""
    experiment = decentral.load(settings).experiment
    job = replace(join_job(), store=join_job().open_store(str(folder)))
    if job.rank == 0 and origin is None:
        create_run_folder(folder, experiment.name)
    world = form_nodes(job, RANKS, None, is_patient=True)
    with stay_in_node(world):
        if world.ranks.is_first:
            run_main_method(world, experiment, Recording(folder, "", lambda *_: None, writes=world.rank == 0), origin)
        else:
            follow_main_method(world, experiment, folder)
    job.meet("ended")


def read_models(folder: Path) -> Tensor:
    result = decentral.RunResult(folder)
    return torch.stack([flatten(result.model(node)) for node in range(NODES)])


def find_refusal(name: str) -> str:
    try:
        check_transport_support(prepare_run(build_settings(name, ranks_per_node=RANKS)), Transport())
    except ConfigError as error:
        return str(error)
    return ""


def check_methods(names: Iterable[str], **more: Any) -> int:
    """Assert that each method is refused, or learns and resumes; return how many have the simulator's numbers."""
    warnings.simplefilter("ignore")
    compared = 0
    for name in names:
        if refusal := find_refusal(name):
            assert any(reason in refusal for reason in REFUSALS), (name, refusal)
            continue
        settings = build_settings(name, **TWO_BY_TWO | more)
        if class_of(name).uses_torch_ddp:  # no checkpoints of such nodes; `test_speedup` compares their losses
            continue
        prepared = prepare_run(settings)
        folder, again = Path(name), Path(f"{name}-resumed")
        train(settings, folder)
        if join_job().rank == 0:
            shutil.copytree(folder, again)
        checkpoint = None if prepared.is_asynchronous else f"round-{settings['checkpoint']['every']}"
        train(settings, again, ResumePoint(again, checkpoint))
        if join_job().rank:
            continue
        first, *_, last = decentral.RunResult(again).curves["test_loss"]
        assert last < first, name
        assert prepared.is_asynchronous or torch.equal(read_models(again), read_models(folder)), name
        if not find_reason_to_differ(prepared.algorithm):
            decentral.simulate(settings, out=f"{name}-simulated")
            expected = read_models(Path(f"{name}-simulated"))
            torch.testing.assert_close(read_models(folder), expected, rtol=0, atol=1e-5, msg=name)
            compared += 1
    return compared


def trains_with_every_method() -> None:
    assert check_methods(METHODS, dtype="float64") > 20 or join_job().rank


def trains_with_adam_and_clipping() -> None:
    names = "dsgd", "gradient-tracking", "streaming"
    short = {"rounds": 6, "evaluate_every": 3, "checkpoint": {"every": 3}}
    compared = check_methods(names, optimizer={"name": "adam", "lr": 0.01}, max_grad_norm=0.1, **short)
    assert compared == 2 or join_job().rank


if __name__ == "__main__":
    fork_ranks(NODES * RANKS, globals()[sys.argv[1]])
