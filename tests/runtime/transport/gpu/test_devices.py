"""Which GPU a process takes. There may be none here, so torch is made to tell of some."""

import pytest
import torch

from decentral.config import Transport
from decentral.errors import ConfigError, MissingEnvironmentError
from decentral.runtime.launch.launchers.detection import LaunchedRank
from decentral.runtime.launch.own_device import describe_shared_gpu, resolve_own_device
from decentral.runtime.launch.world import World
from decentral.runtime.transport.gpu.devices import CPU, gpu_uuid, resolve_device
from decentral.runtime.transport.media import nccl
from tests.support.combinations import for_each_row


@pytest.fixture
def two_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)


@pytest.fixture
def no_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)


@pytest.mark.usefixtures("two_gpus")
@for_each_row(
    ("asked", "local_rank", "expected"),
    [
        ("cpu", 1, "cpu"),
        ("cuda", None, "cuda:0"),
        ("cuda", 1, "cuda:1"),
        ("cuda", 3, "cuda:1"),
        ("auto", 1, "cuda:1"),
        ("cuda:0", 1, "cuda:0"),
    ],
)
def test_the_local_rank_picks_the_gpu_unless_it_is_numbered(asked: str, local_rank: int, expected: str) -> None:
    assert resolve_device(asked, local_rank) == torch.device(expected)


@pytest.mark.usefixtures("two_gpus")
def test_a_gpu_that_is_not_there_is_refused() -> None:
    with pytest.raises(MissingEnvironmentError, match=r"device: cuda:2, but this machine has GPUs 0 to 1; use one"):
        resolve_device("cuda:2")


@pytest.mark.usefixtures("no_gpu")
@pytest.mark.parametrize("asked", ["cuda", "cuda:0"])
def test_without_a_gpu_auto_is_the_cpu_and_cuda_is_refused(asked: str) -> None:
    assert resolve_device("auto", 1) == resolve_device("cpu") == CPU
    with pytest.raises(MissingEnvironmentError, match=rf"device: {asked}, but .*; use device: auto or cpu"):
        resolve_device(asked)


@pytest.mark.usefixtures("two_gpus")
def test_the_launcher_tells_the_local_rank(monkeypatch: pytest.MonkeyPatch) -> None:
    torchrun = {"RANK": "5", "WORLD_SIZE": "8", "LOCAL_RANK": "1", "LOCAL_WORLD_SIZE": "4", "TORCHELASTIC_RUN_ID": "1"}
    for name, value in {**torchrun, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1"}.items():
        monkeypatch.setenv(name, value)
    assert resolve_own_device("cuda") == torch.device("cuda:1")


def test_the_cpu_has_no_gpu_identity_and_no_nccl() -> None:
    assert gpu_uuid(CPU) is None
    assert not nccl.is_available(CPU)


def test_nccl_on_the_cpu_is_refused_with_its_key() -> None:
    with pytest.raises(ConfigError, match="transport: nccl moves GPU memory, but this rank computes on the CPU") as it:
        World.join(LaunchedRank("torchrun", 0, 1, "127.0.0.1", True, 1), Transport(name="nccl"), 1, 7, CPU)
    assert it.value.at == ("name",)


@pytest.mark.usefixtures("two_gpus")
def test_ranks_that_share_a_gpu_while_another_is_idle() -> None:
    told = "device: cuda:1 puts all 4 ranks of this host on one GPU; device: cuda gives each rank its own"
    assert describe_shared_gpu("cuda:1", 4) == told
    assert {describe_shared_gpu("cuda:1", 1), describe_shared_gpu("cuda:1", None), describe_shared_gpu("cuda", 4)} == {
        None
    }
