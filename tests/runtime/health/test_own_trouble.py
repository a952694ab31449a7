"""Which errors are one host's own."""

import errno
import os
from pathlib import Path

import pytest
import torch

from decentral.errors import ConfigError
from decentral.runtime.health.own_trouble import describe_own_trouble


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
