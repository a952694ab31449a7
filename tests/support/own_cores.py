"""Keep each worker on cores of its own, except in tests that start processes or look for races.

Ranks that are threads hand the GIL on at each operation of torch. Between cores, that takes an eighth of their time.
"""

import os

import pytest

CORES = sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else []
WORKERS = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
RACING = ("tests/compression/", "tests/runtime/drivers/", "tests/runtime/transport/")
"""Folders whose threads share memory while they run without the GIL."""


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    if len(CORES) >= WORKERS:
        own = CORES[WORKER % WORKERS :: WORKERS]  # a worker that replaces a crashed one has a higher number
        needs_all = item.get_closest_marker("processes") or item.nodeid.startswith(RACING)
        os.sched_setaffinity(0, CORES if needs_all else own)
