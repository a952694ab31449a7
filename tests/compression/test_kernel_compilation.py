"""What Triton compiles for each kind of GPU, and who waits for it. `compile_kernels.py` has the cases."""

import json
import os
import socket
import subprocess
import sys
from collections import Counter
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from tests.compression.block_vectors import WIDTHS

pytestmark = [
    pytest.mark.skipif(find_spec("triton") is None, reason="triton is not installed; pip install triton"),
    pytest.mark.long,
    pytest.mark.timeout(900),
    pytest.mark.processes,
    pytest.mark.unforked,
]

KERNELS = 17


def run_cases(target: str, cases: str, **variables: str) -> dict[str, Any]:
    """Return the compilations and the launches of each case, from a process without Triton's interpreter."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("TRITON_")}
    done = subprocess.run(
        [sys.executable, "-m", "tests.compression.compile_kernels", target, *cases.split()],
        env=inherited | variables,
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        timeout=840,
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.fixture(scope="module")
def cache(tmp_path_factory: pytest.TempPathFactory) -> str:
    """An empty cache of Triton, unless the environment names one, which makes a second run faster."""
    return os.environ.get("TRITON_CACHE_DIR") or str(tmp_path_factory.mktemp("triton"))


@pytest.fixture(scope="module", params=["sm_80", "sm_90", "gfx942"])
def results(request: pytest.FixtureRequest, cache: str) -> dict[str, Any]:
    return run_cases(request.param, "trial groups degrees passes compressors trees", TRITON_CACHE_DIR=cache)


def list_compilations(results: dict[str, Any], *cases: str) -> list[dict[str, Any]]:
    return [compilation for case in cases or results for compilation in results[case]["compilations"]]


def test_all_kernels_compile_and_round_each_operation_by_itself(results: dict[str, Any]) -> None:
    """Triton 3.4 makes `div.rn.ftz` of a division, which flushes subnormal numbers to zero."""
    compilations = list_compilations(results)
    assert len({compilation["name"] for compilation in compilations}) == KERNELS
    assert [compilation for compilation in compilations if compilation["inexact"]] == []
    # Only `add_` is fused, as in main memory. The mean of neighbors has it, and so has the pass of each width.
    fusing = [compilation for compilation in compilations if compilation["fused"]]
    assert fusing == list_compilations(results, "degrees", "passes")
    assert len(list_compilations(results, "passes")) == len(WIDTHS)


def test_groups_of_all_sizes_share_a_kernel(results: dict[str, Any]) -> None:
    """If the owner's kernel unrolled the offers, each lost member would cost a compilation within a step."""
    assert [compilation["caller"] for compilation in list_compilations(results, "groups")] == ["nobody"]
    assert results["groups"]["launches"] == {"sweep._sweep": 4}  # all but the first, for which torch stood in


def test_nodes_of_all_degrees_share_their_kernels(results: dict[str, Any]) -> None:
    """The quasi-global momentum needs no kernel for each number of neighbors."""
    assert [compilation["caller"] for compilation in list_compilations(results, "degrees")] == ["nobody"] * 2


def test_streams_read_words_and_vectors_at_any_length(results: dict[str, Any]) -> None:
    """Messages are not read byte by byte, nor the vectors of 9001 numbers here one number at a time."""
    for compilation in list_compilations(results, "groups", "passes"):
        assert 1 not in compilation["load_bytes"]
        assert 16 in compilation["load_bytes"]


def test_compressors_read_vectors_at_any_length(results: dict[str, Any]) -> None:
    """A length that is no multiple of 16 can lose all vector loads. Those named here may read no vector of floats."""
    narrow = {each["name"] for each in list_compilations(results, "compressors") if 16 not in each["load_bytes"]}
    assert narrow <= {"quantizer._decode", "quantizer._join", "random_words._draw"}


def test_compressors_and_trees_compile_only_at_the_start(results: dict[str, Any]) -> None:
    """No way to encode is compiled at its first use, or again for another alignment or a weight of 0."""
    assert {compilation["caller"] for compilation in list_compilations(results, "compressors", "trees")} == {"start"}
    names = Counter(compilation["name"].partition(".")[2] for compilation in list_compilations(results, "trees"))
    rotating = dict.fromkeys(["measure_rows", "measure_columns", "_encode_levels", "_decode_levels"], 4)
    assert names == rotating | {"_encode_floats": 2, "_decode_floats": 2}  # one for each dtype and number of bits


def test_no_step_of_a_job_waits_for_the_compiler(cache: str) -> None:
    """The neighbors' deadlines run while a step waits."""
    compilations = list_compilations(run_cases("sm_90", "jobs", TRITON_CACHE_DIR=cache))
    assert {compilation["caller"] for compilation in compilations} == {"start", "nobody"}


def test_kernels_are_cached_by_host_and_a_failing_cache_stops_no_step(tmp_path: Path) -> None:
    """Hosts may share the user's home, and its file system may fail."""
    run_cases("sm_90", "trial failure", HOME=str(tmp_path), TMPDIR=str(tmp_path))
    (folder,) = {path.parents[1] for path in tmp_path.rglob("*.cubin")}
    assert folder.name.endswith(socket.gethostname())
