"""Importing the package must not set NCCL's launch order, which crashes jobs on ROCm 7.0 to 7.2."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from threading import Event
from unittest.mock import patch

import networkx as nx
import pytest
import torch

import decentral
from decentral.errors import ConfigError
from decentral.runtime.launch import launch_order
from decentral.runtime.launch.launch_order import VARIABLE, set_launch_order
from tests.algorithms.contract.ranks import on_ranks
from tests.integrations.loop.launchers import SUPERVISE, run
from tests.runtime.drivers.rank_drivers import rank_driver

IMPORTS = """
import importlib, os, pkgutil, sys

def report(event, arguments):
    if event in ("os.putenv", "os.unsetenv"):
        frame = sys._getframe(1)
        while frame.f_globals["__name__"] in ("os", "collections.abc"):
            frame = frame.f_back
        if frame.f_globals["__name__"].startswith("decentral"):
            print(frame.f_globals["__name__"], arguments)

for name in [name for name in sys.modules if name.startswith("decentral")]:
    del sys.modules[name]
sys.addaudithook(report)
before = dict(os.environ)
import decentral
assert os.environ == before
for name in decentral.__all__:
    getattr(decentral, name)
for module in pkgutil.walk_packages(decentral.__path__, "decentral.", onerror=str) if sys.argv[1:] else ():
    try:
        module.name.endswith("__main__") or importlib.import_module(module.name)
    except (ImportError, decentral.MissingEnvironmentError):  # of an extra
        pass
"""


@pytest.fixture(autouse=True)
def _new_process(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(launch_order, "_WAS_TOO_LATE", Event())
    monkeypatch.setattr(launch_order, "_ROCM_DRIVER", Path("/no such device"))
    with patch.dict(os.environ):
        os.environ.pop(VARIABLE, None)
        yield


@pytest.mark.processes
@pytest.mark.parametrize("arguments", [[], pytest.param(["every module"], marks=pytest.mark.long)])
def test_importing_changes_no_variable(arguments: list[str], tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(IMPORTS)
    done = subprocess.run([sys.executable, tmp_path / "script.py", *arguments], capture_output=True, check=False)
    assert (done.returncode, done.stdout) == (0, b""), done.stderr.decode()


@pytest.mark.parametrize(("hip", "given", "expected"), [(None, None, "1"), (None, "0", "0"), ("7.1.0", None, None)])
def test_init_and_launchers_set_the_order_but_never_on_rocm(
    hip: str | None, given: str | None, expected: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.version, "hip", hip)
    os.environ.update({VARIABLE: given} if given else {})
    assert (os.environ | launch_order.build_order_variables()).get(VARIABLE) == expected
    decentral.init()
    assert os.environ.get(VARIABLE) == expected


def test_a_launcher_leaves_it_to_init_on_a_host_with_rocm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(launch_order, "_ROCM_DRIVER", tmp_path)
    assert launch_order.build_order_variables() == {}


@pytest.mark.processes
@pytest.mark.skipif(Path("/dev/kfd").exists(), reason="this host has ROCm")
def test_a_supervised_script_has_the_order_from_its_start(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(f"import os\nassert os.environ[{VARIABLE!r}] == '1'\n")
    code, log = run(tmp_path, sys.executable, *SUPERVISE, "--nproc", "1", "script.py")
    assert code == 0, log


def link(wire: str) -> None:
    on_ranks(2, lambda world: rank_driver(world, nx.path_graph(2)).close(), wire=wire)


def test_only_links_over_nccl_are_refused_if_it_is_too_late(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(launch_order, "has_used_nccl", lambda: True)
    set_launch_order()
    link("shared-memory")
    with pytest.raises(ConfigError, match=rf"call decentral.init\(\) first, or start the job with {VARIABLE}=1"):
        link("colored")


def test_it_is_never_too_late_if_the_job_started_with_the_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(launch_order, "has_used_nccl", lambda: True)
    os.environ[VARIABLE] = "1"
    set_launch_order()
    link("colored")
