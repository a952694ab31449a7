"""No process of a launcher trains by itself unless the user says so, whichever launcher it is."""

import re
from collections.abc import Mapping

import pytest

import decentral
from decentral.errors import ConfigError
from decentral.runtime.launch.launchers.detection import detect_launcher
from decentral.runtime.launch.launchers.rank_count import describe_idle_hosts, describe_separate_jobs, rank_variables
from tests.runtime.launch.launchers.environments import (
    BATCH,
    BY_HAND,
    HYDRA,
    OPEN_MPI,
    SRUN,
    STEP_OF_ONE,
    TORCHRUN,
    without,
)
from tests.support.combinations import for_each, for_each_row

ALONE = TORCHRUN | {"RANK": "0", "WORLD_SIZE": "2", "GROUP_RANK": "0", "GROUP_WORLD_SIZE": "1"}
HALF = without(TORCHRUN, "RANK", "WORLD_SIZE", "TORCHELASTIC_RUN_ID")


@for_each_row(
    ("environment", "told"),
    [
        ({"FLUX_TASK_RANK": "0", "FLUX_JOB_SIZE": "4"}, "Flux started several processes (FLUX_JOB_SIZE=4)"),
        ({"JSM_NAMESPACE_RANK": "0", "JSM_NAMESPACE_SIZE": "4"}, "jsrun started several processes"),
        ({"PALS_RANKID": "3"}, "PALS started several processes (PALS_RANKID=3)"),
        ({"PMIX_RANK": "1", "PMIX_NAMESPACE": "prterun-1"}, "PMIx started several processes (PMIX_RANK=1)"),
        ({"MV2_COMM_WORLD_RANK": "0", "MV2_COMM_WORLD_SIZE": "2"}, "MVAPICH2 started several"),
        ({"ALPS_APP_PE": "1"}, "aprun started several"),
        (HALF, "torchrun started several processes (LOCAL_WORLD_SIZE=2), and each of them would do the whole job"),
        (BATCH | {"FLUX_TASK_RANK": "0", "FLUX_JOB_SIZE": "4"}, "Flux started several"),
        (SRUN | ALONE, "srun started several processes (SLURM_STEP_NUM_TASKS=4), but torchrun connected only 2"),
        (OPEN_MPI | ALONE, "Open MPI started several processes (OMPI_COMM_WORLD_SIZE=4), but torchrun connected"),
        (SRUN | BY_HAND | {"RANK": "0", "WORLD_SIZE": "1"}, "environment variables connected only 1"),
        (SRUN | {"OMPI_COMM_WORLD_RANK": "0", "OMPI_COMM_WORLD_SIZE": "1"}, "Open MPI connected only 1"),
    ],
)
def test_processes_that_do_not_meet(environment: Mapping[str, str], told: str) -> None:
    separate = describe_separate_jobs(detect_launcher(environment), environment=environment)
    assert separate is not None
    assert told in separate
    advised = without(environment, *re.findall(r"-u (\w+)", separate))
    assert describe_separate_jobs(detect_launcher(advised), environment=advised) is None


@for_each(
    environment=[
        {},
        BY_HAND,
        TORCHRUN,
        OPEN_MPI,
        HYDRA,
        BATCH,
        SRUN,
        STEP_OF_ONE,
        STEP_OF_ONE | {"SLURM_PTY_PORT": "45123", "PMI_RANK": "0", "PMI_SIZE": "1"},
        STEP_OF_ONE | ALONE,
        SRUN | {"PMI_RANK": "3", "PMI_SIZE": "4", "PMIX_RANK": "3"},
        SRUN | TORCHRUN | {"WORLD_SIZE": "16", "GROUP_WORLD_SIZE": "4"},
        SRUN | BY_HAND,
        BATCH | OPEN_MPI,
        {"FLUX_TASK_RANK": "0", "FLUX_JOB_SIZE": "1", "PMIX_RANK": "0", "WORLD": "3"},
    ]
)
def test_nothing_is_said_if_all_meet(environment: Mapping[str, str]) -> None:
    assert describe_separate_jobs(detect_launcher(environment), environment=environment) is None


def test_idle_hosts_of_a_slurm_job() -> None:
    two = BATCH | {"SLURM_JOB_NUM_NODES": "2"}
    told = describe_idle_hosts(4, two)
    assert (
        told == "all 4 ranks start on this host, but the Slurm job has 2 hosts; use srun to start ranks on all of them"
    )
    assert describe_idle_hosts(4, two | {"SLURM_JOB_NUM_NODES": "1"}) is None
    assert describe_idle_hosts(4, STEP_OF_ONE | {"SLURM_JOB_NUM_NODES": "2"}) is None
    assert describe_idle_hosts(4, {}) is None


def test_the_variables_that_tell_of_ranks() -> None:
    environment = {"FLUX_JOB_SIZE": "2", "RANK": "1", "HOME": "/", "SLURM_PROCID": "0"}
    assert rank_variables(environment) == ["FLUX_JOB_SIZE=2", "RANK=1", "SLURM_PROCID=0"]


def test_a_script_refuses_separate_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each process would train alone and write the same files."""
    monkeypatch.setenv("FLUX_TASK_RANK", "0")
    monkeypatch.setenv("FLUX_JOB_SIZE", "4")
    with pytest.raises(ConfigError, match="put `env -u FLUX_JOB_SIZE -u FLUX_TASK_RANK` before the command"):
        decentral.init()
