"""Each rank of a host takes its own GPU, also if the launcher's own variables lack the local rank."""

import os
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from secrets import token_hex
from unittest.mock import patch

import pytest
import torch

from decentral.experiment.launching import ranks
from decentral.runtime.launch.launchers.detection import LaunchedRank, detect_launcher
from decentral.runtime.launch.own_device import find_local_rank
from decentral.runtime.launch.process_settings import use_environment
from decentral.runtime.launch.world import World
from tests.integrations.loop.ordinary_loops import prepared
from tests.runtime.launch.launchers.environments import BATCH, BY_HAND, SRUN, without
from tests.support.combinations import for_each_row
from tests.support.ports import find_port

LAST = BY_HAND | {"RANK": "3"}
PMI = {"PMI_RANK": "3", "PMI_SIZE": "4"}
LOOPBACK = {"MASTER_ADDR": "127.0.0.1"}


@for_each_row(
    ("variables", "expected"),
    [
        ({}, 0),
        (SRUN | LAST, 1),
        (SRUN | LAST | LOOPBACK, 1),
        (SRUN | LAST | {"LOCAL_RANK": "2"}, 2),
        (without(SRUN, "SLURM_LOCALID") | {"LOCAL_RANK": "2"}, 2),
        (PMI | {"PMI_LOCAL_RANK": "1"}, 1),
        (PMI | {"PALS_RANKID": "3", "PALS_LOCAL_RANKID": "1"}, 1),
        (PMI | {"LOCAL_RANK": "1"}, 1),
        (LAST | {"FLUX_TASK_RANK": "3", "FLUX_JOB_SIZE": "4", "FLUX_TASK_LOCAL_ID": "1"}, 1),
        (LAST | LOOPBACK, 3),
        (LAST | {"LOCAL_WORLD_SIZE": "4"}, 3),
        (LAST | {"LOCAL_WORLD_SIZE": "1"}, 0),
        (LAST, None),
        (PMI, None),
        (BATCH | BY_HAND | {"RANK": "0"}, None),
        (SRUN | BY_HAND, None),  # the task has started several ranks
        (SRUN | LAST | {"WORLD_SIZE": "8"}, None),
        (LAST | LOOPBACK | {"TORCHELASTIC_RUN_ID": "decentral-1"}, None),  # under a supervisor that does not know it
    ],
)
def test_the_local_rank_that_a_launcher_gives(variables: Mapping[str, str], expected: int | None) -> None:
    with use_environment(variables):
        assert find_local_rank() == expected


def test_srun_also_tells_the_number_of_ranks_on_the_host() -> None:
    assert detect_launcher(SRUN | LAST) == LaunchedRank("environment variables", 3, 4, "node-a", False, 29500, 1, 2)


def test_an_experiment_takes_its_own_gpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    experiment = prepared(tmp_path, "dsgd").experiment
    selected: list[int] = []
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.distributed, "is_nccl_available", lambda: False)  # whose stream needs a real GPU
    monkeypatch.setattr(torch.accelerator, "set_device_index", selected.append)
    monkeypatch.setattr(World, "join", lambda *_, **__: replace(World.single_rank(experiment.transport), rank=3))
    monkeypatch.setattr(World, "meet", lambda _, __, own: {0: ["another host"], 1: own, 2: own, 3: own})
    monkeypatch.setattr(World, "arrive", lambda *_: None)
    for variables, device, gpus in [
        (SRUN | LAST, "cuda", 4),
        (LAST | LOOPBACK, "auto", 4),
        (LAST, "cuda:2", 4),
        (LAST, "cuda", 1),
        (LAST, "auto", 4),
    ]:
        monkeypatch.setattr(torch.cuda, "device_count", lambda gpus=gpus: gpus)
        launched = detect_launcher(variables)
        assert launched is not None
        with patch.dict(os.environ, variables):
            ranks.join_world(launched, experiment.model_copy(update={"device": device}), 0)
    assert selected == [1, 3, 2, 0, 2]


SCRIPT = """
import decentral
decentral.init()
print(decentral.local_rank())
"""


@pytest.mark.processes
def test_ranks_without_a_local_rank_count_those_that_see_the_same_gpus(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    # These variables are a supervisor's on any host, so its loopback address does not show that there is only one.
    common = LOOPBACK | {"MASTER_PORT": find_port(), "WORLD_SIZE": "3", "TORCHELASTIC_RUN_ID": "decentral-1"}
    common |= {"DECENTRAL_SECRET": token_hex(32)}
    processes = [
        subprocess.Popen(
            [sys.executable, tmp_path / "script.py"],
            env=os.environ | common | {"RANK": str(rank), "CUDA_VISIBLE_DEVICES": gpus},
            stdout=subprocess.PIPE,
        )
        for rank, gpus in enumerate(["0,1", "2", "0,1"])
    ]
    assert [process.communicate()[0].split()[-1] for process in processes] == [b"0", b"0", b"1"]
