"""A step of a billion parameters begins few kernels and transfers, and neither waits for the GPU nor reads it."""

import json
from pathlib import Path

import pytest

from tests.accelerator.jobs import run_job

pytestmark = [pytest.mark.stand_in, pytest.mark.timeout(900)]
JOBS = {
    "float32": (3, "", {"dsgd": 1.0, "auto": 10.5, "auto-delayed": 14.5}),
    "bfloat16": (2, "--dtype bfloat16", {"auto": 15.5}),
}
"""The ranks and options of a job, and its methods with their most bytes a parameter beyond a plain loop."""


@pytest.mark.parametrize(("ranks", "options", "most_bytes"), JOBS.values(), ids=JOBS)
def test_a_step_begins_at_most_a_thousand_kernels_and_never_waits(
    ranks: int, options: str, most_bytes: dict[str, float], tmp_path: Path
) -> None:
    output = run_job(f"-m tests.accelerator.step_costs {options} --methods {' '.join(most_bytes)}", ranks, tmp_path)
    found = json.loads(next(line for line in output.splitlines() if line.startswith("{")))
    assert found.keys() == most_bytes.keys()
    for name, costs in found.items():
        assert 100 < costs["launches"] <= 1000, name
        assert costs["waits"] == 0, name
        assert costs["bytes_to_host"] < 10_000, name  # the headers of frames
        assert 0 < costs["bytes_a_parameter"] <= most_bytes[name], name


def test_a_node_of_two_ranks_neither_waits_nor_reads_its_model(tmp_path: Path) -> None:
    run_job("-m tests.accelerator.script_cases count_waits_of_nodes", 4, tmp_path)
