"""A second fork server, which has also imported transformers and peft: that takes longer than most of their jobs."""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.forking.site.sitecustomize import SERVER_VARIABLE

PROGRAM = """\
import socket, sys
from tests.forking import server

server.PRELOADED += ("peft", "transformers.trainer", "transformers.pipelines")
server.PRELOADED += ("transformers.models.llama.modeling_llama", "transformers.models.gpt2.modeling_gpt2")
server.run_program(server.serve(socket.socket(fileno=int(sys.argv[1]))))
"""


@pytest.fixture(scope="session")
def trainer_server() -> Iterator[str]:
    """The server's address."""
    environment = os.environ | {"OMP_NUM_THREADS": "1", "TORCH_CPP_LOG_LEVEL": "ERROR"}
    environment.pop(SERVER_VARIABLE, None)  # or the server would itself be forked
    with TemporaryDirectory(prefix="decentral-") as folder:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(address := os.path.join(folder, "fork-server"))
            listener.listen(socket.SOMAXCONN)
            server = subprocess.Popen(
                [sys.executable, "-c", PROGRAM, str(listener.fileno())],
                cwd=Path(__file__).parents[2],
                env=environment,
                stdin=subprocess.PIPE,
                pass_fds=[listener.fileno()],
                start_new_session=True,
            )
        yield address
        server.communicate()


@pytest.fixture
def imported_trainers(trainer_server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let this server fork the processes of a test, if they are forked at all."""
    if SERVER_VARIABLE in os.environ:
        monkeypatch.setenv(SERVER_VARIABLE, trainer_server)
