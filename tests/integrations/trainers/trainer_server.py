"""A second fork server, which has also imported transformers and peft: that takes longer than most of their jobs."""

import os
from collections.abc import Iterator

import pytest

from tests.support.forking.plugin import run_server
from tests.support.forking.site.sitecustomize import SERVER_VARIABLE

MODULES = (
    "peft",
    "transformers.trainer",
    "transformers.pipelines",
    "transformers.models.gpt2.modeling_gpt2",
    "transformers.models.llama.modeling_llama",
)


@pytest.fixture(scope="session")
def trainer_server() -> Iterator[str]:
    """The server's address."""
    with run_server(*MODULES) as address:
        yield address


@pytest.fixture
def imported_trainers(trainer_server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let this server fork the processes of a test, if they are forked at all."""
    if SERVER_VARIABLE in os.environ:
        monkeypatch.setenv(SERVER_VARIABLE, trainer_server)
