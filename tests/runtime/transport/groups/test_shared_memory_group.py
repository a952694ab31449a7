"""All-reduce, gather and broadcast of ranks on one host: the simulator's bits, gloo's sums, and errors in time."""

import gc
from pathlib import Path
from threading import Barrier
from time import monotonic

import pytest
import torch
from torch import Tensor

from decentral.errors import MissingEnvironmentError
from decentral.runtime.drivers.driver import mean_of, total_of
from decentral.runtime.launch.world import World
from decentral.runtime.transport.groups import barrier, shared_memory_group
from decentral.runtime.transport.groups.collectives import WorldGroup
from decentral.runtime.transport.links import BrokenLinkError
from tests.algorithms.contract.ranks import on_ranks

pytestmark = pytest.mark.timeout(90)

PATIENCE_S = 20.0
PIECE_BYTES = 1 << 12


@pytest.fixture(autouse=True)
def short_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    """Vectors of some thousand numbers then go in several pieces, and only the shortest are summed whole."""
    monkeypatch.setattr(shared_memory_group, "PIECE_BYTES", PIECE_BYTES)
    monkeypatch.setattr(shared_memory_group, "WHOLE_BYTES", 1 << 8)


def connect(world: World) -> WorldGroup:
    group = world.prepare_groups(0).build_world_group()
    group.connect()
    assert group.name == ("gloo" if world.transport.name == "gloo" else "shared memory")
    return group


def draw(rank: int, length: int, dtype: torch.dtype) -> Tensor:
    return torch.randn(length, generator=torch.Generator().manual_seed(rank), dtype=torch.float64).to(dtype)


LENGTHS = (0, 1, 7, 64, 1023, 1024, 1025, 5000)
DTYPES = (torch.float32, torch.float64, torch.bfloat16, torch.float16)


@pytest.mark.parametrize("size", [1, 2, 3, 5])
@pytest.mark.long_except("1", "3")
def test_sums_have_the_bits_of_the_simulator(size: int) -> None:
    cases = [(length, dtype) for length in LENGTHS for dtype in DTYPES]

    def work(world: World) -> list[tuple[Tensor, Tensor, Tensor]]:
        group, found = connect(world), []
        for length, dtype in cases:
            own = draw(world.rank, length, dtype)
            total, mean = own.clone(), torch.full_like(own, torch.nan)
            group.all_reduce(total, PATIENCE_S)
            group.average(own, mean, size, PATIENCE_S)
            found.append((own, total, mean))
        group.close()
        return found

    ranks = on_ranks(size, work, wire="shared-memory")
    for index, _ in enumerate(cases):
        vectors = [draw(rank, *cases[index]) for rank in range(size)]
        for found in ranks:
            own, total, mean = found[index]
            assert torch.equal(total, total_of(vectors))
            assert torch.equal(mean, mean_of(vectors))
            assert any(torch.equal(own, vector) for vector in vectors)


def test_sums_are_those_of_gloo_up_to_their_order() -> None:
    def work(world: World) -> Tensor:
        group, x = connect(world), draw(world.rank, 5000, torch.float32)
        group.all_reduce(x, PATIENCE_S)
        group.close()
        return x

    own, gloo = on_ranks(4, work, wire="auto"), on_ranks(4, work, wire="gloo")
    torch.testing.assert_close(own[0], gloo[0], rtol=0, atol=2e-6)
    assert all(torch.equal(own[0], x) for x in own)


def test_gathers_and_broadcasts_of_any_length() -> None:
    def work(world: World) -> list[tuple[Tensor, Tensor]]:
        group, found = connect(world), []
        for length in LENGTHS:
            own = draw(world.rank, length, torch.float64)
            rows = group.all_gather(own, PATIENCE_S)
            group.broadcast(own, PATIENCE_S)
            found.append((rows, own))
        group.close()
        return found

    for found in on_ranks(3, work, wire="shared-memory"):
        for length, (rows, first) in zip(LENGTHS, found, strict=True):
            assert torch.equal(rows, torch.stack([draw(rank, length, torch.float64) for rank in range(3)]))
            assert torch.equal(first, rows[0])


def reduce_without(world: World, absent: int, timeout_s: float, idle: list[WorldGroup]) -> str:
    """Sum over three ranks of which one closes its group, or does not take part until the others have given up."""
    group = connect(world)
    group.all_reduce(torch.ones(5000), PATIENCE_S)
    if world.rank == absent:
        if timeout_s < PATIENCE_S:
            idle.append(group)
        else:
            group.close()
        return ""
    with pytest.raises(BrokenLinkError) as caught:
        group.all_reduce(torch.ones(5000), timeout_s)
    group.close()
    return str(caught.value)


def test_a_rank_that_is_gone_is_noticed_at_once() -> None:
    began = monotonic()
    found = on_ranks(3, lambda world: reduce_without(world, 1, PATIENCE_S, []), wire="shared-memory")
    assert found == ["connection closed", "", "connection closed"]
    assert monotonic() - began < PATIENCE_S


def test_the_last_rank_wakes_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """A sleeping rank also looks by itself now and then, which would hide a lost wake-up; here only at its deadline."""
    monkeypatch.setattr(barrier, "_LONGEST_SLEEP_S", PATIENCE_S)
    together = Barrier(2)

    def work(world: World) -> bool:
        group = connect(world)
        deadline = monotonic() + PATIENCE_S
        group.all_reduce(torch.ones(1), PATIENCE_S)
        is_woken = monotonic() < deadline
        together.wait()  # the end of a connection would wake it too
        group.close()
        return is_woken

    assert on_ranks(2, work, wire="shared-memory") == [True, True]


def test_a_late_rank_is_waited_for_as_long_as_allowed() -> None:
    idle: list[WorldGroup] = []
    found = on_ranks(3, lambda world: reduce_without(world, 1, 0.3, idle), wire="shared-memory")
    idle.pop().close()
    assert found[1] == ""
    assert "no answer" in found
    assert {*found} <= {"", "no answer", "connection closed"}, "who gives up first closes its connections"


def test_vectors_of_different_lengths_are_refused() -> None:
    def work(world: World) -> None:
        with pytest.raises(BrokenLinkError, match="vectors of 4, 8 bytes; required: the same size on all ranks"):
            connect(world).all_reduce(torch.ones(1 + world.rank), PATIENCE_S)

    on_ranks(2, work, wire="shared-memory")


def test_nothing_is_left_open() -> None:
    def work(world: World) -> None:
        group = connect(world)
        group.all_reduce(torch.ones(5000), PATIENCE_S)
        group.close()

    def count_open() -> tuple[int, int]:
        gc.collect()
        maps = Path("/proc/self/maps").read_text().count("memfd:decentral-rank")
        return len(list(Path("/proc/self/fd").iterdir())), maps

    on_ranks(3, work, wire="shared-memory")
    before = count_open()
    on_ranks(3, work, wire="shared-memory")
    assert count_open() == before
    assert before[1] == 0


def test_ranks_of_different_hosts_use_gloo_unless_shared_memory_is_required(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a memory domain in common, as on a system that has no anonymous shared files."""
    monkeypatch.setattr(shared_memory_group, "memory_domain", lambda: None)

    def work(world: World) -> str:
        group = world.prepare_groups(0).build_world_group()
        x = torch.ones(3)
        group.all_reduce(x, PATIENCE_S)
        group.close()
        assert x.tolist() == [2, 2, 2]
        return group.name

    assert on_ranks(2, work, wire="auto") == ["gloo", "gloo"]
    with pytest.raises(MissingEnvironmentError, match="transport: shared-memory, but nodes 0 and 1 share no memory"):
        on_ranks(2, work, wire="shared-memory")
