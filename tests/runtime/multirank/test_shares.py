"""Shares of a vector at the ranks of one node, which are threads here."""

from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
import torch
from torch import Tensor

from decentral.config import Topology
from decentral.interface.peer import Block
from decentral.interface.written_parts import WrittenParts
from decentral.runtime.launch.world import World
from decentral.runtime.multirank import share as share_module
from decentral.runtime.multirank.share import NormOverParts, Share
from decentral.runtime.planning.stream_plans import agree_on_plan
from decentral.runtime.transport.groups.node_ranks import NodeRanks
from decentral.topology import gallery
from tests.algorithms.contract.ranks import on_ranks
from tests.support.event_log import EventLog

RANKS = 3
LAYOUT = (Block("a", (7, 9), 0), Block("b", (2,), 63), Block("c", (6, 6), 65))
NUMBERS = 101


def connect(world: World) -> NodeRanks:
    return NodeRanks(0, tuple(range(world.size)), world.rank, world.prepare_groups(0), 30)


@pytest.mark.parametrize("wire", ["gloo", "colored"], ids=["main memory", "a backend in NCCL's place"])
def test_all_copies_get_what_any_rank_writes_to_its_share(wire: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Writes are recorded or not, in place or to another vector, and need several gathers of a small buffer."""
    monkeypatch.setattr(share_module, "GATHERED_NUMBERS", 20)

    def work(world: World) -> tuple[list[Tensor], list[Tensor], Tensor, Tensor]:
        ranks, random = connect(world), Random(world.rank)
        assert (ranks._find_device_group(torch.device("cpu")) is not None) == (wire == "colored")
        share, whole = Share(ranks, LAYOUT), torch.zeros(NUMBERS)
        own, copies, shares = whole[share.part].clone(), [], []
        for step in range(1, 15):
            starts = [random.randrange(len(own)) for _ in range(random.randrange(4))]
            parts = [slice(start, min(start + random.randrange(1, 12), len(own))) for start in starts]
            with share.written.record(own, parts):
                for part in parts:
                    own[part] = step + world.rank / 4
            if step % 7 == world.rank:
                own[-1] = -step
            if step % 11 == world.rank:
                own = own + 1
            share.write_(whole, own)
            share.gather_(whole)
            copies.append(whole.clone())
            shares.append(own.clone())
        norm = NormOverParts(share.layout, [1] * len(LAYOUT), ranks, own.device)(own)
        return copies, shares, share.assemble(own), norm

    copies, shares, assembled, norms = zip(*on_ranks(RANKS, work, wire=wire), strict=True)
    expected = torch.cat([torch.stack(each) for each in shares], dim=1)
    for rank in range(RANKS):
        assert torch.equal(torch.stack(copies[rank]), expected)
        assert torch.equal(assembled[rank], expected[-1])
        assert norms[rank].item() == pytest.approx(expected[-1].norm().item())


def test_a_write_that_was_not_recorded_counts_for_the_whole_vector() -> None:
    written, x = WrittenParts(), torch.zeros(10)
    for is_all_recorded, expected in ((True, {(2, 4)}), (False, {(0, 10)})):
        version = x._version
        with written.record(x, [slice(2, 4)]):
            x[2:4] += 1
        if not is_all_recorded:
            x[9] = 1
        assert written.pop(x, version) == expected


@pytest.mark.parametrize(("device", "local_ranks", "lines"), [("cuda", 2, 1), ("cuda", 1, 0), ("cpu", 2, 0)])
def test_auto_names_the_setting_if_each_gpu_of_a_host_is_a_node(
    device: str, local_ranks: int, lines: int, monkeypatch: pytest.MonkeyPatch, event_log: EventLog
) -> None:
    variables = {"RANK": 0, "WORLD_SIZE": 2, "LOCAL_RANK": 0, "LOCAL_WORLD_SIZE": local_ranks}
    for name, value in (variables | {"MASTER_ADDR": "localhost", "MASTER_PORT": 1}).items():
        monkeypatch.setenv(name, str(value))
    request = gallery.read_request(Topology(name="auto"), 2, Path())
    on_ranks(2, lambda world: agree_on_plan(replace(world, compute_device=torch.device(device)), "plan", request))
    assert event_log.text.count('with ranks_per_node="host" they form one node') == lines
