"""Launch kernels on a GPU that need not be there, and print as JSON what Triton has compiled for each case.

    python -m tests.compression.compile_kernels sm_90 trial groups trees

The interpreter lets through what the compiler refuses, so run it without TRITON_INTERPRET. Vectors are in main memory,
and go where those on a GPU go. No kernel is executed, so their numbers mean nothing.
"""

import json
import sys
import threading
import warnings
from functools import cache
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import networkx as nx
import torch

from decentral.compression import Space, build_compressor, building, compressor, fused_pass
from decentral.compression.stream_codes import CODES
from decentral.compression.trees import bucket
from decentral.compression.trees.block_codes import has_error_feedback, is_rotated
from decentral.compression.trees.matrix import Matrix
from decentral.compression.trees.memory import TreeMemory
from decentral.experiment.benchmarks.compression import square_layout
from decentral.primitives import dispatch
from decentral.primitives.norms import measure_norms_
from decentral.runtime.trees.average import TreeAverage
from decentral.runtime.trees.place import TreeRank
from decentral.topology.trees.routes import Routes
from tests.algorithms.contract.small_experiments import DIGITS, prepared, simulated
from tests.compression.block_vectors import WIDTHS
from tests.compression.entries import KEY
from tests.compression.fused_operations import mix_with_neighbors_, run_all_operations, run_owner_pass
from tests.compression.offline_gpu import OfflineGPU

CPU = torch.device("cpu")
COMPRESSORS: list[dict[str, Any]] = [
    {"name": "none"},
    {"name": "bf16"},
    {"name": "fp16"},
    {"name": "sign"},
    {"name": "int8"},
    {"name": "int8", "rounding": "nearest", "block": 100},
    {"name": "int8", "block": 5000},
    {"name": "top-k", "values": "fp16"},
    {"name": "qsgd", "bits": 2},
    {"name": "qsgd", "levels": 15, "per": "tensor", "unbiased": False},
    *({"name": name} for name in ("natural", "block-top-k", "random-k", "sketch", "low-rank")),
]
TREES = {1: torch.float16, 2: torch.bfloat16, 4: torch.float32, 8: torch.float64, 16: torch.float32, 32: torch.bfloat16}
BUCKETS = [[Matrix(1, 1)], [Matrix(64, 64)] * 16, [Matrix(33, 301), Matrix(77, 1)]]
JOBS: list[dict[str, Any]] = [
    {"name": "streaming", "outer_momentum": "auto", "schedule": {"pass_steps": 1}},
    {"name": "qg-dsgdm"},
    {"name": "dsgd", "compression": "fp16"},
    {"name": "ef14", "compression": "bf16"},
    {"name": "choco", "compression": "sign", "consensus_step": 0.3},
]


def use_kernels() -> None:
    """Send all vectors to the kernels, after the trial that a GPU gets."""
    original = dispatch.runs_on_kernels
    try_triton = cache(dispatch.find_triton_obstacle)

    def runs_on_kernels(x: torch.Tensor) -> bool:
        assert try_triton(CPU) is None, try_triton(CPU)
        return not x.is_meta

    for name, module in [*sys.modules.items()]:
        if name.startswith("decentral.") and vars(module).get("runs_on_kernels") is original:
            module.runs_on_kernels = runs_on_kernels
    compressor.check_count = lambda *_: None


def wait_for_compiler() -> None:
    for thread in threading.enumerate():
        if thread.name == "decentral compiler":
            thread.join()


def run_trial() -> None:
    dispatch.runs_on_kernels(torch.zeros(1))


def run_groups() -> None:
    """Average in groups of many sizes, with vectors and messages of many lengths and addresses."""
    for members, size, skipped in ((2, 4096, 0), (3, 4096, 0), (4, 9001, 0), (17, 1, 1), (33, 4096, 2)):
        mean, *offers = torch.zeros(members, skipped + CODES[4].count_bytes(size), dtype=torch.uint8)[:, skipped:]
        run_owner_pass(torch.zeros(skipped + size)[skipped:], 4, mean, offers)
        wait_for_compiler()


def run_degrees() -> None:
    for degree in (3, 4, 7, 15):
        mix_with_neighbors_(torch.zeros(9001), [*torch.zeros(degree, 9001)])
        wait_for_compiler()


def run_passes() -> None:
    for bits in WIDTHS:
        values = torch.zeros(9001)
        run_all_operations(fused_pass.begin_pass(values), bits, values, has_norm=False)


def fail_to_compile() -> None:
    """Run a pass twice whose compilation fails, and require its result and one notice."""
    x = torch.ones(8)
    with warnings.catch_warnings(record=True) as notices, patch("triton.compiler.compiler.get_cache_manager") as opened:
        warnings.simplefilter("always")
        opened.side_effect = OSError("Stale file handle")
        for _ in range(2):
            fused = fused_pass.begin_pass(x)
            fused.scale(x, x, 3.0)
            fused.run()
            wait_for_compiler()
    assert x.tolist() == [9.0] * 8
    assert ["(OSError: Stale file handle), so a slower fallback" in str(notice.message) for notice in notices] == [True]


def run_compressors() -> None:
    """Prepare each compressor, and use it in every way, also at odd addresses and with weights of 0."""

    def init(subject: dict[str, Any]) -> compressor.Compressor:
        for sum_dtype in (None, torch.float64):
            building.warm_up(building.to_section(subject), torch.float32, sum_dtype)
        return build_compressor(subject, Space(9001, torch.float32, square_layout(9001)))

    for built in map(init, COMPRESSORS):
        for skipped, weight in ((0, 0.5), (1, 0.0)):
            x = torch.zeros(skipped + 9001)[skipped:]
            message = torch.zeros(skipped + built.message_bytes, dtype=torch.uint8)[skipped:]
            built.encode(x, message, KEY)
            built.encode_difference(x, x.clone(), message, KEY, step=weight)
            built.encode_residual(x, message, KEY)
            built.decode(message, x, KEY)
            for total in (x, x.double()):
                built.add(total, {0: weight}, {0: message}, KEY)


def run_trees() -> None:
    """Build a rank's average, and then average several buckets on several graphs, in several steps."""
    packings = [
        Routes.of_graph(graph).packing for graph in (nx.path_graph(2), nx.cycle_graph(5), nx.complete_graph(16))
    ]
    for bits, dtype in TREES.items():
        TreeAverage(TreeRank(packings[0], 0), bits, SimpleNamespace(device=CPU), [torch.zeros(1, dtype=dtype)])
        for packing, matrices in product(packings, BUCKETS):
            program = bucket.BucketProgram(
                bucket.BucketRoutes(matrices, packing, 0, bits), len(packing.parents[0]), CPU
            )
            for step, skipped in ((1, 0), (2, 1), (16, 0)):
                gradient = torch.zeros(skipped + sum(matrix.size for matrix in matrices), dtype=dtype)[skipped:]
                errors = torch.zeros(len(gradient) * has_error_feedback(bits))
                operands = program.allocate(gradient, errors, TreeMemory().nonfinite, step)
                if is_rotated(bits):
                    measure_norms_(gradient, operands.norms, program.table)
                for stage in program.list_hop_stages(gradient, operands):
                    stage.compute()


def run_jobs() -> None:
    """Simulate the first steps of a method of each kind that launches kernels."""
    for algorithm in JOBS:
        changes = {"algorithm": algorithm, "nodes": 3, "topology": "complete", "rounds": 3, "diagnostics": []}
        with TemporaryDirectory() as folder:
            simulated(prepared(Path(folder), DIGITS, changes)[0])


CASES = {
    "trial": run_trial,
    "groups": run_groups,
    "degrees": run_degrees,
    "passes": run_passes,
    "failure": fail_to_compile,
    "compressors": run_compressors,
    "trees": run_trees,
    "jobs": run_jobs,
}


def main(target: str, *cases: str) -> None:
    gpu = OfflineGPU(target)
    use_kernels()
    results = {}
    for case in cases:
        CASES[case]()
        wait_for_compiler()
        results[case] = {"compilations": [*gpu.compilations], "launches": dict(gpu.launches)}
        gpu.compilations.clear()
        gpu.launches.clear()
    json.dump(results, sys.stdout)


if __name__ == "__main__":
    main(*sys.argv[1:])
