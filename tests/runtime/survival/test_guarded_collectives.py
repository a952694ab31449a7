"""torch.distributed under `survive`, in one process: a rank that was started again, and one whose peer is lost."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DistributedSampler

from decentral.config import Transport
from decentral.runtime.coordination.reports import Report, Reports
from decentral.runtime.launch.groups.default_group import DefaultGroup
from decentral.runtime.launch.rendezvous.stores import StoreAddress, host_store
from decentral.runtime.launch.world import World
from decentral.runtime.survival import guarded_collectives
from decentral.runtime.survival.protocol.liveness import Liveness
from decentral.runtime.transport.link_errors import BrokenCollectiveError
from decentral.runtime.transport.media.gloo import create_gloo_group
from decentral.runtime.transport.tcp.addresses import LOOPBACK

pytestmark = pytest.mark.timeout(60)
CALLS: dict[str, Callable[[], object]] = {
    "barrier": lambda: dist.barrier(),
    "all_reduce": lambda: dist.all_reduce(torch.ones(1), async_op=True).wait(),
    "broadcast": lambda: dist.broadcast(torch.ones(1), 1),
    "all_gather_object": lambda: dist.all_gather_object([None, None], "text"),
    "recv": lambda: dist.recv(torch.ones(1), 1),
    "new_group": lambda: dist.new_group([0, 1]),
}


@pytest.fixture
def world() -> World:
    """Rank 0 of two."""
    store = host_store(StoreAddress(LOOPBACK, LOOPBACK), 30)
    return replace(World.single_rank(Transport(survive=True, patience_s=0.05)), size=2, store=store)


@pytest.fixture
def peer(world: World, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Rank 1's end of the default group; it has sent one report."""
    monkeypatch.setattr(guarded_collectives, "BEAT_S", 0.01)
    store = dist.PrefixStore("default group/0/0//cpu/", world.store.clone())  # type: ignore[attr-defined]
    with ThreadPoolExecutor(1) as pool:
        connected = pool.submit(create_gloo_group, store, 1, 2, world.device, 30)
        with closing(DefaultGroup(world)):
            Reports(world.store, guarded_collectives._ALL_RANKS, 2).write(1, Report("host", number=1))
            yield connected.result()


def test_a_rank_that_was_started_again_has_its_number_and_waits_for_nobody(world: World) -> None:
    all_reduce = vars(dist.ProcessGroup)["allreduce"]
    with closing(DefaultGroup(replace(world, returns=True))):
        for _ in range(2):
            dist.init_process_group("nccl")
            assert (dist.get_rank(), dist.get_world_size()) == (0, 2)
            assert [*DistributedSampler(range(4), shuffle=False)] == [0, 2]  # type: ignore[arg-type]
            for name, call in CALLS.items():
                with pytest.raises(BrokenCollectiveError, match=f"distributed.{name}` .* node 0 was restarted"):
                    call()
            dist.destroy_process_group()
    assert vars(dist.ProcessGroup)["allreduce"] is all_reduce


def test_calls_work_until_a_rank_is_dead(world: World, peer: Any) -> None:
    work = peer.allreduce([torch.ones(1)])
    dist.all_reduce(total := torch.ones(1))
    work.wait()
    assert float(total) == 2
    Liveness(world.store).declare_dead(1)
    for name, call in CALLS.items():
        with pytest.raises(BrokenCollectiveError, match=f"distributed.{name}` .* node 1 has failed"):
            call()


@pytest.mark.usefixtures("peer")
@pytest.mark.parametrize("name", [name for name in CALLS if name != "new_group"])
@pytest.mark.long_except("barrier", "all_reduce", "recv")
def test_a_call_does_not_wait_for_a_frozen_rank(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(guarded_collectives, "NAMING_S", 0.05)
    with pytest.raises(BrokenCollectiveError, match=f"distributed.{name}` .* node 1 has exited or does not respond"):
        CALLS[name]()
