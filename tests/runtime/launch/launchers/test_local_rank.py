"""A local rank that the launcher's own variables lacked counted as 0, so all ranks of a host took its first GPU."""

from collections.abc import Mapping
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import torch

import decentral
from decentral.errors import ConfigError
from decentral.experiment.jobs import ranks
from decentral.integrations.loop import job
from decentral.integrations.loop.arguments import rank_agreement
from decentral.runtime.launch.launchers.detection import LaunchedRank, detect_launcher
from decentral.runtime.launch.process_settings import use_environment
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks
from tests.integrations.loop.ordinary_loops import prepared
from tests.runtime.launch.launchers.environments import BATCH, BY_HAND, SRUN, without
from tests.support.combinations import for_each_row

LAST = BY_HAND | {"RANK": "3"}
PMI = {"PMI_RANK": "3", "PMI_SIZE": "4"}
LOOPBACK = {"MASTER_ADDR": "127.0.0.1"}


def expect_warning(is_expected: bool) -> Any:
    return pytest.warns(UserWarning, match="defaults to 0.*; set LOCAL_RANK") if is_expected else nullcontext()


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
def test_a_script_gets_its_local_rank_or_a_warning(
    variables: Mapping[str, str], expected: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job, "get_session", lambda: None)
    with use_environment(variables), expect_warning(expected is None):
        assert decentral.local_rank() == (expected or 0)


def test_srun_also_tells_the_number_of_ranks_on_the_host() -> None:
    assert detect_launcher(SRUN | LAST) == LaunchedRank("environment variables", 3, 4, "node-a", False, 29500, 1, 2)


def test_an_experiment_takes_its_own_gpu_or_warns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    experiment = prepared(tmp_path, "dsgd").experiment
    selected: list[int] = []
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.accelerator, "set_device_index", selected.append)
    monkeypatch.setattr(World, "join", lambda *_, **__: World.single_rank(experiment.transport))
    for variables, device, gpus, warns in [
        (SRUN | LAST, "cuda", 4, False),
        (LAST | LOOPBACK, "auto", 4, False),
        (LAST, "cuda:2", 4, False),
        (LAST, "cuda", 1, False),
        (LAST, "auto", 4, True),
    ]:
        monkeypatch.setattr(torch.cuda, "device_count", lambda gpus=gpus: gpus)
        launched = detect_launcher(variables)
        assert launched is not None
        with use_environment(variables), expect_warning(warns):
            ranks.join_world(launched, experiment.model_copy(update={"device": device}), 0)
    assert selected == [1, 3, 2, 0, 0]


def test_wrap_does_not_only_advise_the_call_that_gave_0(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rank_agreement, "count_devices", lambda _: 2)
    monkeypatch.setattr(rank_agreement, "gpu_uuid", str)
    with use_environment(LAST), pytest.raises(ConfigError, match="has 2 devices; set LOCAL_RANK in each process"):
        on_ranks(2, lambda world: rank_agreement.check_own_device(world, 0, torch.device("cuda:0")))
