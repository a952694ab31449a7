"""A model that counts as large waits in files and is read in parts, which changes no result."""

import re
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from decentral.errors import ConfigError, Notice
from decentral.runtime import pieces, stored_vectors
from decentral.runtime.stored_vectors import page_out, store_copy
from tests.experiment.test_resume import Place, metrics
from tests.wrapping.test_pieces import make_small


@pytest.mark.parametrize("algorithm", ["dsgd", {"name": "streaming", "schedule": {"delay": 2}}], ids=str)
def test_a_resumed_run_ends_as_that_of_a_small_model(
    algorithm: object, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    place = Place(tmp_path, algorithm=algorithm, transport={"survive": algorithm == "dsgd"})
    whole = place.simulate("whole")
    monkeypatch.setattr(pieces, "LARGE_BYTES", 64)
    first = min((place.simulate("large") / "checkpoints").iterdir())
    resumed = place.simulate("large", resume=first.name)
    for path in (whole / "models").iterdir():
        torch.testing.assert_close(load_file(resumed / "models" / path.name), load_file(path), rtol=0, atol=0)
    assert metrics(resumed) == metrics(whole)
    with (first / "node-1.safetensors").open("ab") as file:
        file.write(b" ")
    with pytest.raises(ConfigError, match="torn or changed"):
        place.simulate("large", resume=first.name)


def count_resident_bytes(x: torch.Tensor) -> int:
    maps = Path("/proc/self/smaps").read_text()
    return 1024 * int(re.findall(rf"(?ms)^{x.data_ptr():x}-.*?^Rss: *(\d+)", maps)[0])


@pytest.mark.skipif(not Path("/proc/self/smaps").exists(), reason="needs Linux")
def test_a_stored_vector_takes_memory_only_while_it_is_read(monkeypatch: pytest.MonkeyPatch) -> None:
    make_small(monkeypatch)
    x = torch.randn(1 << 16).bfloat16()
    stored = store_copy(x)
    assert count_resident_bytes(stored) == 0
    stored[5] = x[5] = 7
    assert torch.equal(stored, x)
    assert count_resident_bytes(stored) == x.nbytes
    for vector in (stored, x):
        page_out(vector)
    assert count_resident_bytes(stored) == 0
    assert torch.equal(stored, x)


def test_on_a_full_disk_it_stays_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    make_small(monkeypatch)
    monkeypatch.setattr(stored_vectors, "TemporaryFile", lambda: Path("/dev/full").open("wb"))  # noqa: SIM115
    with pytest.warns(Notice, match="set TMPDIR"):
        assert torch.equal(store_copy(torch.arange(99.0)), torch.arange(99.0))
