"""A fixture with a running Slurm."""

from collections.abc import Iterator

import pytest

from tests.runtime.launch.launchers.slurm_lab import MissingSlurmError, SlurmLab, start_slurm


@pytest.fixture
def slurm() -> Iterator[SlurmLab]:
    """A cluster, or a skipped test with the reason why there is none."""
    try:
        with start_slurm() as lab:
            yield lab
    except MissingSlurmError as error:
        pytest.skip(str(error))
