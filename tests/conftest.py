"""Options and hooks of all tests."""

import gc
import os
import shutil
import signal
import sys
from collections.abc import Generator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from decentral.runtime.launch.launchers.mpi_library import LIBRARY_VARIABLE
from decentral.runtime.transport.media import active_waiting
from tests.support.combinations import is_long, mark_long_cases

FOLDERS = Path(__file__).parent.glob("*/__init__.py")

pytest_plugins = [
    "tests.accelerator.plugin",
    "tests.support.event_log",
    "tests.support.forking.plugin",
    "tests.support.own_cores",
]
# Support modules have checks too, whose failures should show their values.
pytest.register_assert_rewrite(*(f"tests.{path.parent.name}" for path in FOLDERS if path.parent.name != "support"))

LONG_TIMEOUT_S = 900
"""The least for a long test. It only ends a hang: on a slow core beside another test, some need eight minutes."""


def pytest_configure(config: pytest.Config) -> None:
    # A shell makes its background jobs ignore SIGINT, and the processes that tests interrupt would inherit that.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    settings.register_profile("seeded", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow])
    settings.load_profile("seeded")
    if leaves_out_long_tests(config):  # long ones pass paths to hosts with a /dev/shm of their own
        keep_files_in_memory()
    gc.set_threshold(20_000)  # objects between two searches; with Python's 700, most are searched before they are freed
    active_waiting.ACTIVE_S = 0  # ranks that are threads would spin while they hold the GIL, which the others need


def pytest_unconfigure() -> None:
    if "triton" in sys.modules:  # at the exit, it would report its frozen objects as leaks
        gc.unfreeze()


def leaves_out_long_tests(config: pytest.Config) -> bool:
    return config.getoption("markexpr") == "not long"


def keep_files_in_memory(folder: str = "/dev/shm") -> None:
    """Put temporary folders there if it has room and runs programs: checkpoints are synced, and wait for a disk."""
    if not os.access(folder, os.W_OK) or os.statvfs(folder).f_flag & os.ST_NOEXEC:
        return
    if shutil.disk_usage(folder).free > 4e9:
        os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", folder)


@pytest.fixture(autouse=True)
def _own_mpi_library() -> Generator[None, None, None]:
    """Forget the library that a test's rank has chosen: a later test's mpirun may belong to another one."""
    chosen = LIBRARY_VARIABLE in os.environ
    yield
    if not chosen:
        os.environ.pop(LIBRARY_VARIABLE, None)


@pytest.fixture(autouse=True)
def _own_signal_handlers() -> Generator[None, None, None]:
    """Remove those that torchrun's launcher leaves: with them, Ctrl-C would fail one test and not end the session."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    yield
    for number, handler in handlers.items():
        if signal.getsignal(number) is not handler:
            signal.signal(number, handler)


@pytest.fixture(autouse=True)
def _own_process_group() -> Generator[None, None, None]:
    """End the session and the default group that a failed test leaves: each later `init` would fail on them."""
    yield
    job = sys.modules.get("decentral.integrations.loop.job")
    dist = sys.modules.get("torch.distributed")
    try:
        if job is not None and job.has_session():
            job.shutdown()
    finally:
        if dist is not None and dist.is_initialized():
            dist.destroy_process_group()


@pytest.fixture
def _default_group(monkeypatch: pytest.MonkeyPatch) -> None:
    """torch's default process group, of this process alone; `_own_process_group` ends it."""
    import torch.distributed as dist  # the process that only hands tests to workers needs no torch

    from decentral.runtime.transport.media.gloo import INTERFACE_VARIABLE, loopback_interface

    monkeypatch.setenv(INTERFACE_VARIABLE, loopback_interface())
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)


@pytest.fixture(autouse=True, scope="module")
def _frozen_objects() -> Generator[None, None, None]:
    """Keep what a file's tests leave, such as modules, from the searches of the garbage collector in later tests."""
    yield
    gc.collect()
    gc.freeze()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--no-skips", action="store_true", help="Let a test that is skipped fail.")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.skipped and isinstance(report.longrepr, tuple) and item.config.getoption("--no-skips"):
        report.outcome, report.longrepr = "failed", f"{report.longrepr[2]} (a failure, with --no-skips)"
    return report


@pytest.hookimpl(wrapper=True)
def pytest_generate_tests(metafunc: pytest.Metafunc) -> Generator[None, None, None]:
    """Mark the long cases of a test, and have pytest build them only if they may run."""
    yield
    test, cases = metafunc.definition, metafunc._calls  # pytest has no public way to take cases back
    if cases and not test.get_closest_marker("long"):
        mark_long_cases(test, cases)
    if leaves_out_long_tests(metafunc.config):
        quick = [] if test.get_closest_marker("long") else [case for case in cases if not is_long(case)]
        cases[:] = quick or cases[:1]  # without any, it would build a test that lacks its parameters


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.get_closest_marker("long"):
            own = item.get_closest_marker("timeout")
            item.add_marker(pytest.mark.timeout(max(LONG_TIMEOUT_S, own.args[0] if own else 0)), append=False)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from searching torch and thousands of collected tests again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()
