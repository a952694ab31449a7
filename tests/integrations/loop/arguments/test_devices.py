"""Models on GPUs, of which there may be none here: torch is made to tell of some."""

import pytest
import torch

from decentral.errors import ConfigError
from decentral.integrations.loop.arguments import rank_agreement
from decentral.integrations.loop.arguments.rank_agreement import check_own_device
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks
from tests.integrations.loop.features import FEATURES, ordinary

GPU = torch.device("cuda:0")


@pytest.fixture
def four_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rank_agreement, "count_devices", lambda kind: 4 if kind == "cuda" else 0)
    monkeypatch.setattr(rank_agreement, "gpu_uuid", str)


@pytest.mark.usefixtures("four_gpus")
def test_ranks_that_all_take_the_first_gpu_are_told_how_to_take_their_own() -> None:
    def work(world: World) -> str:
        check_own_device(world, 0, torch.device("cuda", world.rank))
        check_own_device(world, 1, torch.device("cpu"))
        try:
            check_own_device(world, 2, GPU)
        except ConfigError as error:
            return str(error).partition(" ")[2].partition(" ")[2]
        return ""

    told = (
        "has its model on cuda:0, like another node, although this host has 4 devices; call "
        "torch.cuda.set_device(decentral.local_rank()) after decentral.init(), before the model is moved"
    )
    assert sorted(on_ranks(3, work)) == ["", told, told]


@pytest.mark.usefixtures("four_gpus")
def test_more_ranks_than_gpus_share_them_evenly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rank_agreement, "count_devices", lambda _: 2)
    on_ranks(4, lambda world: check_own_device(world, 0, torch.device("cuda", world.rank % 2)))
    with pytest.raises(ConfigError, match=r"set_device\(decentral.local_rank\(\) % 2\)"):
        on_ranks(4, lambda world: check_own_device(world, 0, GPU))


def test_one_gpu_may_be_shared(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rank_agreement, "count_devices", lambda _: 1)
    on_ranks(2, lambda world: check_own_device(world, 0, GPU))


def test_a_step_within_the_capture_of_a_graph_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    import decentral

    monkeypatch.delenv("RANK", raising=False)
    decentral.init()
    try:
        model, optimizer = decentral.wrap(*FEATURES["ordinary"].start())
        monkeypatch.setattr("decentral.integrations.loop.optimizer.is_capturing_graph", lambda: True)
        with pytest.raises(ConfigError, match=r"found optimizer.step\(\) in the capture of a CUDA graph"):
            ordinary(model, optimizer)
    finally:
        decentral.shutdown()
