"""What macOS does in another way than Linux: no fork, no /proc, few open files, and other names."""

import resource
import signal
import socket
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from decentral.data import sample_loader
from decentral.runtime.launch.launchers import torchrun
from decentral.runtime.launch.process_settings import raise_file_limit
from decentral.runtime.transport.tcp import listener


def test_an_idle_connection_is_kept_alive(monkeypatch: pytest.MonkeyPatch) -> None:
    """The option has another name there. Without it the first packet comes after two hours, too late for routers."""
    if hasattr(socket, "TCP_KEEPIDLE"):
        monkeypatch.setattr(socket, "TCP_KEEPALIVE", socket.TCP_KEEPIDLE, raising=False)
        monkeypatch.delattr(socket, "TCP_KEEPIDLE")
    with socket.socket() as connection:
        listener._prepare(connection)
        assert connection.getsockopt(socket.IPPROTO_TCP, vars(socket)["TCP_KEEPALIVE"]) == 25


def test_data_that_cannot_be_pickled_is_loaded_without_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Workers are spawned there, so a lambda in a transform would raise a PicklingError."""

    class Squares:
        def __getitem__(self, index: int) -> tuple[int, int]:
            return index, index**2

    monkeypatch.setattr(sample_loader, "sys", SimpleNamespace(platform="darwin"))
    loader = sample_loader.SampleLoader([Squares()], 2, "squares")
    with pytest.warns(UserWarning, match="squares cannot be pickled for workers"):
        assert loader.request(0, torch.arange(3), 0)()[1].tolist() == [0, 1, 4]


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.unforked
def test_other_data_is_loaded_by_spawned_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sample_loader, "sys", SimpleNamespace(platform="darwin"))
    loader = sample_loader.SampleLoader([[(0, 0), (2, 4)]], 1, "squares")
    assert (loader.request(0, torch.arange(2), 0)()[1].tolist(), loader.workers) == ([0, 4], 1)


def test_the_file_limit_rises_if_the_hard_one_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    limits = [(256, resource.RLIM_INFINITY)]

    def set_limit(_: int, limit: tuple[int, int]) -> None:
        if limit[0] == resource.RLIM_INFINITY:
            raise ValueError("current limit exceeds maximum limit")
        limits.append(limit)

    monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    raise_file_limit()
    assert limits[-1] == (10_240, resource.RLIM_INFINITY)


def test_a_signal_that_cannot_be_forwarded_is_named(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Without /proc, a request for a checkpoint cannot be forwarded."""
    monkeypatch.setattr(torchrun, "Path", lambda path: tmp_path / path.lstrip("/"))
    with pytest.warns(UserWarning, match="SIGUSR1 cannot be forwarded"):
        torchrun.forward_signal(signal.SIGUSR1, None)
