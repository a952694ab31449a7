"""The fixtures of the command line and of reports, and a copy of a release's files."""

import shutil
from pathlib import Path

import pytest

from tests.cli.conftest import decentral as decentral
from tests.experiment.report.conftest import blank_curves as blank_curves


@pytest.fixture
def copy(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A copy of the folder `RELEASED` of the test's module, as the working directory."""
    shutil.copytree(request.module.RELEASED, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    return tmp_path
