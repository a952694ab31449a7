"""Hooks of pytest for the tests that are marked `gpu` or `stand_in`. On the stand-in, they audit each such test."""

from collections.abc import Generator
from tempfile import NamedTemporaryFile

import pytest

from tests.accelerator.stand_in.records import IS_ON_STAND_IN, RECORDS_VARIABLE, describe_faults


def needs_gpus(item: pytest.Item) -> bool:
    return any(item.get_closest_marker(name) for name in ("gpu", "stand_in"))


def pytest_itemcollected(item: pytest.Item) -> None:
    if needs_gpus(item):
        item.add_marker("long")
        item.add_marker("unforked")
        if IS_ON_STAND_IN:  # test_scripts.py asserts it
            item.add_marker(pytest.mark.filterwarnings("ignore:Triton's kernels cannot run"))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    if needs_gpus(item) and not IS_ON_STAND_IN:
        import torch

        if item.get_closest_marker("stand_in") or torch.cuda.device_count() < 2:
            pytest.skip("needs GPUs: make test-gpu-stand-in")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, None, None]:
    if not (IS_ON_STAND_IN and needs_gpus(item)):
        return (yield)
    with NamedTemporaryFile() as records, pytest.MonkeyPatch.context() as patch:
        patch.setenv(RECORDS_VARIABLE, records.name)
        patch.setenv("NCCL_LAUNCH_ORDER_IMPLICIT", "1")  # for groups without a job; `run_job` removes it
        yield
        if faults := "\n".join(describe_faults()):
            pytest.fail(faults, pytrace=False)
