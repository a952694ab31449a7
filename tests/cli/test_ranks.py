"""Before ranks are started: what a launcher has started already, and what of a Slurm job stays idle."""

import os
import warnings
from pathlib import Path

import pytest

from decentral.config.loading import load_experiment
from decentral.errors import ConfigError, Notice
from decentral.experiment.launching.ranks import check_before_launch


def told(file: Path, nproc: int | None) -> list[tuple[type[Warning], str]]:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        with check_before_launch(nproc, load_experiment(file, []).experiment):
            warnings.warn("left to rank 0", stacklevel=1)
    return [(one.category, str(one.message)) for one in caught]


@pytest.mark.parametrize("nproc", [None, 4])
def test_processes_that_would_each_start_all_ranks(
    small: Path, monkeypatch: pytest.MonkeyPatch, nproc: int | None
) -> None:
    monkeypatch.setenv("PMIX_RANK", "1")
    with pytest.raises(ConfigError, match=r"PMIx started several processes \(PMIX_RANK=1\), and each of them would do"):
        told(small, nproc)


def test_hosts_that_stay_idle_are_told_unless_the_number_of_processes_was_given(
    small: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert told(small, None) == []
    monkeypatch.setitem(os.environ, "SLURM_JOB_NUM_NODES", "2")
    ((category, text),) = told(small, None)
    assert category is Notice
    assert "the Slurm job has 2 hosts" in text
    assert told(small, 4) == []
