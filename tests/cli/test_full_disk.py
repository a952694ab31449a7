"""A file that cannot be written, large or small, gets one line that names it."""

import resource
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from decentral.runtime import pieces
from tests.cli.conftest import Command


@contextmanager
def limit_file_size(nbytes: int) -> Iterator[None]:
    """Make longer writes fail as on a full disk, which needs root to be made."""
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (nbytes, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


@pytest.mark.parametrize("large_bytes", [1 << 16, 1 << 30], ids=["large", "small"])
def test_a_checkpoint_that_does_not_fit_is_named(
    decentral: Command, small: Path, large_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pieces, "LARGE_BYTES", large_bytes)
    settings = ["rounds=1", "nodes=2", "model.hidden=[4000]", "checkpoint.every=1", "diagnostics=[]"]
    with limit_file_size(1 << 20):
        result = decentral("simulate", str(small), "--out", "run", *(f"--set={setting}" for setting in settings))
    assert result.code == 3
    assert result.err.endswith("cannot write run/checkpoints/round-00000001/node-0.safetensors: File too large\n")
    assert not [*small.parent.glob("run/checkpoints/*/*node-0*")]
