"""A model that counts as large waits in files and is read in parts, which changes no result."""

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from decentral.errors import ConfigError, Notice
from decentral.runtime import pieces, stored_vectors
from decentral.runtime.stored_vectors import page_out, store_copy
from tests.experiment.checkpoint.runs import Place, metrics
from tests.integrations.loop.model.small_pieces import make_small

LARGE_BYTES = 512
"""A fifth of the model."""
BRIEF: dict[str, Any] = {"rounds": 9, "evaluate_every": 7}


@pytest.mark.parametrize(
    "algorithm", ["dsgd", {"name": "streaming", "outer_momentum": "auto", "schedule": {"delay": 2}}], ids=str
)
@pytest.mark.long_except("dsgd")
def test_a_resumed_run_ends_as_that_of_a_small_model(
    algorithm: object, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    place = Place(tmp_path, **BRIEF, algorithm=algorithm, transport={"survive": algorithm == "dsgd"})
    whole = place.simulate("whole")
    monkeypatch.setattr(pieces, "LARGE_BYTES", LARGE_BYTES)
    first = min((place.simulate("large") / "checkpoints").iterdir())
    resumed = place.simulate("large", resume=first.name)
    for path in (whole / "models").iterdir():
        torch.testing.assert_close(load_file(resumed / "models" / path.name), load_file(path), rtol=0, atol=0)
    assert metrics(resumed) == metrics(whole)
    with (first / "node-1.safetensors").open("ab") as file:
        file.write(b" ")
    with pytest.raises(ConfigError, match="truncated or changed"):
        place.simulate("large", resume=first.name)


def test_evaluations_of_real_ranks_change_no_bit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    place = Place(tmp_path, rounds=2, evaluate_every=1)
    small = place.on_ranks("small", wire="shared-memory")
    monkeypatch.setattr(pieces, "LARGE_BYTES", LARGE_BYTES)
    large = place.on_ranks("large") / "models" / "node-1.safetensors"
    torch.testing.assert_close(load_file(large), load_file(small / "models" / large.name), rtol=0, atol=0)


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


MEMORY = """
{nodes: 2, rounds: 6, evaluate_every: 3, batch_size: 1, data: digits, model: {name: mlp, hidden: [2400, 2400, 2400,
 2400, 2400, 2400, 2400]}, optimizer: {name: adamw, lr: 1.0e-5, fused: true}, algorithm: dsgd, topology: ring,
 diagnostics: [], checkpoint: {every: 3}, compare: [{label: light, algorithm: {name: streaming, outer_momentum: 0}}]}
"""


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
@pytest.mark.unforked
def test_the_peak_memory_of_a_rank(tmp_path: Path) -> None:
    (tmp_path / "memory.yaml").write_text(MEMORY)
    command = [sys.executable, "-m", "decentral", "bench", "memory", "memory.yaml", "--json"]
    measured = json.loads(subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, check=True).stdout)
    _, ddp, dsgd, light, train = (peak / measured["parameter_bytes"] for peak in measured["peak_bytes"].values())
    assert 4 < dsgd < 6.5
    assert light < ddp + 1  # the shadow is a copy of the model, as DDP's buckets are; fragments in flight add to it
    assert train < dsgd + 1
    assert measured["explained_bytes"] / measured["parameter_bytes"] == pytest.approx(train, rel=0.15)
