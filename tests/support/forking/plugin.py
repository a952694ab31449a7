"""Hooks of pytest that start the fork server, one for all workers, and let tests use it."""

import os
import socket
import subprocess
import sys
from collections.abc import Generator, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support.forking.server import open_pidfd
from tests.support.forking.site.sitecustomize import SERVER_VARIABLE

HERE = Path(__file__).parent
ADDRESS_VARIABLE = "DECENTRAL_TESTS_FORK_ADDRESS"
"""By which workers learn the server's address; only the chosen tests have it in SERVER_VARIABLE."""
MODULES_OF_LONG_TESTS = ("sklearn.datasets",)
"""Only their scripts import these, and each module of the server makes all forks and exits slower."""


@contextmanager
def run_server(*modules: str) -> Iterator[str]:
    """Run a server that also imports these modules, and yield its address. Its end kills all forked processes."""
    # Both are read when torch is loaded. The command line sets the second before that.
    environment = os.environ | {"OMP_NUM_THREADS": "1", "TORCH_CPP_LOG_LEVEL": "ERROR"}
    environment["JE_ARROW_MALLOC_CONF"] = "background_thread:false"  # Python warns of a fork beside pyarrow's thread
    environment.pop(SERVER_VARIABLE, None)  # or a second server would be forked from the first
    with TemporaryDirectory(prefix="decentral-") as folder, ExitStack() as stack:
        address = os.path.join(folder, "fork-server")
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(address)
            listener.listen(socket.SOMAXCONN)
            command = [sys.executable, "-P", str(HERE / "server.py"), str(listener.fileno()), *modules]
            server = subprocess.Popen(
                command, env=environment, stdin=subprocess.PIPE, pass_fds=[listener.fileno()], start_new_session=True
            )
        stack.callback(server.communicate)
        yield address


def can_fork() -> bool:
    """Whether the server can wait for its processes: on Linux since 5.3."""
    if sys.platform != "linux":
        return False
    try:
        os.close(open_pidfd(os.getpid()))
    except OSError:
        return False
    return True


def pytest_configure(config: pytest.Config) -> None:
    if can_fork() and ADDRESS_VARIABLE not in os.environ:
        stack = ExitStack()
        config.add_cleanup(stack.close)
        further = () if config.getoption("markexpr") == "not long" else MODULES_OF_LONG_TESTS
        os.environ[ADDRESS_VARIABLE] = stack.enter_context(run_server(*further))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Set the variables by which a Python process becomes a proxy, also for the fixtures of a chosen test."""
    is_chosen = item.get_closest_marker("processes") and not item.get_closest_marker("unforked")
    with pytest.MonkeyPatch.context() as patch:
        if is_chosen and ADDRESS_VARIABLE in os.environ:
            patch.setenv(SERVER_VARIABLE, os.environ[ADDRESS_VARIABLE])
            patch.setenv("PYTHONPATH", str(HERE / "site"), prepend=os.pathsep)
        return (yield)
