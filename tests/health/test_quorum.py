"""Which nodes stand for the job, and which errors are one host's own."""

import errno
import os
from pathlib import Path

import pytest
import torch
from torch.distributed import HashStore

from decentral.errors import ConfigError
from decentral.runtime.health import quorum
from decentral.runtime.health.own_trouble import describe_own_trouble
from decentral.runtime.health.quorum import Quorum
from decentral.runtime.transport.survival.liveness import Liveness
from decentral.runtime.transport.survival.notices import Rumor


def test_half_of_those_that_may_train_stand_for_the_job() -> None:
    voting, liveness = Quorum(store := HashStore(), range(5)), Liveness(store)
    assert [voting.is_reached(range(count)) for count in range(4)] == [False, False, False, True]
    liveness.record(Rumor(4, 1))
    assert not voting.is_reached([0, 1])  # node 4 may only be out of reach
    liveness.declare_dead(4)
    assert voting.is_reached([0, 1])
    liveness.record(Rumor(4, 2))
    assert not voting.is_reached([0, 1])


def test_a_job_can_lose_its_hosts_one_by_one_but_a_minority_never_becomes_the_job(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    voting = Quorum(HashStore(), range(5))
    voting.follow((2, 3, 4))
    assert not voting.is_reached([3, 4])  # not yet
    monkeypatch.setattr(quorum, "SETTLED_S", -1)
    voting.follow((0, 1))
    assert not voting.is_reached([0, 1])
    voting.follow((2, 3, 4))
    assert voting.is_reached([3, 4])
    assert voting.list_missing([3, 4]) == [0, 1, 2]


def test_newcomers_vote() -> None:
    voting = Quorum(HashStore(), [0])
    voting.follow((0, 5, 6))
    assert not voting.is_reached([0])
    assert voting.is_reached([5, 6])


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs /dev/full")
@pytest.mark.parametrize("numbers", [10, 10**6])
def test_a_full_disk_is_known_by_what_torch_says_of_it(numbers: int) -> None:
    if numbers == 10 and torch.__version__.startswith("2.8."):
        pytest.skip("torch 2.8 ignores a write that fails only when it closes the file")
    with pytest.raises(RuntimeError) as caught:
        torch.save(torch.zeros(numbers), "/dev/full")
    assert describe_own_trouble(caught.value) == "has a full disk"


def test_other_errors_are_told_apart(tmp_path: Path) -> None:
    with pytest.raises(RuntimeError) as memory:
        torch.empty(1 << 50)
    with pytest.raises(RuntimeError) as no_folder:
        torch.save([], tmp_path / "missing" / "model.pt")
    wrapped = ConfigError("the method failed")
    wrapped.__cause__ = OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
    errors = [memory.value, wrapped, KeyboardInterrupt(), no_folder.value, ValueError(), None]
    found = ["is out of memory", "has a full disk", "was interrupted", None, None, None]
    assert [*map(describe_own_trouble, errors)] == found
