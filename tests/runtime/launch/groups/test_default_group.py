"""torch's default process group serves the CPU on every machine, whatever `sys.modules` holds."""

import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

import decentral
from decentral.config import Transport
from decentral.experiment.api.progress import is_notebook
from decentral.integrations.loop.job import has_session
from decentral.runtime.launch.groups import address_backend
from decentral.runtime.launch.groups.address_backend import bind_backend, choose_backends
from decentral.runtime.launch.groups.default_group import DefaultGroup
from decentral.runtime.launch.world import World
from decentral.runtime.transport.deadlines import extend_timeout_s
from tests.integrations.loop.launchers import SUPERVISE, run


def imitate_accelerator(patch: pytest.MonkeyPatch, kind: str) -> None:
    patch.setattr(torch.accelerator, "is_available", lambda: True)
    patch.setattr(torch.accelerator, "current_accelerator", lambda check_available=False: torch.device(kind))
    patch.setattr(torch._C, "_get_accelerator", lambda: torch.device(kind))


def test_the_cpu_has_a_backend_beside_an_accelerator(monkeypatch: pytest.MonkeyPatch) -> None:
    """Given no backend, torch makes one for the accelerator alone."""
    imitate_accelerator(monkeypatch, "mps")
    with closing(DefaultGroup(World.single_rank(Transport()))):
        dist.all_reduce(x := torch.ones(1))
        assert (dist.get_backend(), float(x)) == ("gloo", 1)


@pytest.mark.parametrize(
    ("kind", "built", "expected"),
    [("cuda", True, "cpu:gloo,cuda:on_demand"), ("xpu", True, "cpu:gloo,xpu:xccl"), ("cuda", False, "gloo")],
)
def test_an_accelerator_gets_its_own_backend(
    monkeypatch: pytest.MonkeyPatch, kind: str, built: bool, expected: str
) -> None:
    imitate_accelerator(monkeypatch, kind)
    monkeypatch.setattr(dist, "is_backend_available", lambda _: built)
    monkeypatch.setattr(address_backend, "register_nccl_on_demand", lambda: "on_demand")
    assert choose_backends() == expected


def test_gloo_has_another_name_only_at_another_address_than_the_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(address_backend, "list_interface_addresses", lambda _: ["10.0.0.1", "127.0.0.1"])
    world = World.single_rank(Transport())
    assert bind_backend("gloo", replace(world, address="10.0.0.1")) == "gloo"
    world = replace(world, address="127.0.0.1")
    assert bind_backend("cpu:gloo,cuda:nccl", world) == "cpu:gloo_at_address,cuda:nccl"
    assert bind_backend("nccl", world) == "nccl"
    with closing(DefaultGroup(world)):
        total = torch.ones(1)
        dist.all_reduce(total)
        assert "gloo_at_address" in dist.get_backend()


@pytest.mark.parametrize("entry", [None, object(), 0])
def test_an_entry_of_sys_modules_need_not_be_a_module(monkeypatch: pytest.MonkeyPatch, entry: object) -> None:
    """An entry of None blocks an import, and `vars` raises a TypeError for it."""
    monkeypatch.setitem(sys.modules, "blocked_package", entry)
    monkeypatch.setitem(sys.modules, "IPython", None)
    assert not is_notebook()
    with closing(DefaultGroup(World.single_rank(Transport()))) as group:
        assert dist.init_process_group == group.init


@pytest.mark.parametrize("leaves", ["a session", "a group", "nothing"])
def test_what_a_test_leaves_does_not_reach_the_next(leaves: str) -> None:
    """A test may fail before its `shutdown`."""
    assert not dist.is_initialized()
    assert not has_session()
    if leaves == "a session":
        decentral.init()
    if leaves == "a group":
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)


HOOKED = """
import time

import torch

import decentral
from decentral.integrations.loop import crash_report

crash_report.LINGER_S = 0
decentral.init(timeout_s=1)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(200, 10))
model.register_comm_hook(decentral.TreeState(bits=4), decentral.tree_hook)
for step in range(3):
    while (decentral.rank(), step) == (1, 2):
        time.sleep(0.01)
    model(torch.randn(4, 200)).square().mean().backward()
"""


@pytest.mark.processes
def test_the_timeout_of_init_reaches_the_hook(tmp_path: Path) -> None:
    """With torch's default, a rank would wait in silence for 30 minutes."""
    (tmp_path / "script.py").write_text(HOOKED)
    code, log = run(tmp_path, sys.executable, *SUPERVISE, "--nproc", "2", "script.py")
    assert code == 4
    assert "no answer" in log


def test_a_nodes_group_outlasts_a_healthy_sync() -> None:
    """Its collectives queue behind links that may take longer than `timeout_s`."""
    decentral.init(timeout_s=60)
    groups = dist.group.WORLD, decentral.node_mesh().get_group()
    default_s, node_s = (group._get_backend(torch.device("cpu")).options._timeout.total_seconds() for group in groups)  # type: ignore[union-attr]
    assert default_s == 60
    assert node_s >= extend_timeout_s(60, nbytes=16e9)
