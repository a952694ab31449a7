"""The templates are compiled once for all tests."""

from functools import cache

import pytest

from decentral.runtime.launch.scripts import job_script

get_environment = cache(job_script._build_environment)


@pytest.fixture(autouse=True)
def _compiled_templates(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_script, "_build_environment", get_environment)
