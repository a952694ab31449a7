"""Compile the kernels of the tree all-reduce for a GPU that need not be there, by Triton's own launcher.

    python -m tests.compression.compile_tree_kernels sm_90 4:float32 2:bfloat16

For each number of bits and dtype, it averages buckets of several graphs in several steps; nothing is executed. It
prints a line for each compilation: the kernel, and how many of its instructions fuse, flush or approximate.
"""

import re
import sys
from types import SimpleNamespace
from typing import Any

import networkx as nx
import torch
import triton
from triton.backends.compiler import GPUTarget

from decentral.compression.kernels import launch, task_table
from decentral.compression.kernels.tree_codec import TritonCodec
from decentral.compression.trees import bucket
from decentral.compression.trees.memory import TreeMemory
from decentral.compression.trees.norms import Matrix
from decentral.topology.trees.routes import Routes

TARGETS = {
    "sm_80": GPUTarget("cuda", 80, 32),
    "sm_90": GPUTarget("cuda", 90, 32),
    "gfx942": GPUTarget("hip", "gfx942", 64),
}
INEXACT = {"ptx": r"\bfma\.|\.ftz|(div|sqrt|rcp)\.(full|approx)", "llir": r"fmuladd|\b(contract|afn|arcp|fast)\b"}
"""By the compiler's last stage that is read. AMD's assembly has fused instructions within each exact division."""
BUCKETS = [[Matrix(1, 1)], [Matrix(64, 64)] * 16, [Matrix(33, 301), Matrix(77, 1)]]
CPU = torch.device("cpu")
compiled: set[str] = set()


def compile_kernel(function: Any, programs: int, device: torch.device, *arguments: Any, **constants: Any) -> None:
    """Stand in the place of `launch`."""
    binary = function.warmup(*arguments, grid=(programs,), **constants, **launch.OPTIONS)
    if binary.hash not in compiled:
        compiled.add(binary.hash)
        stage = next(stage for stage in INEXACT if stage in binary.asm)
        sys.stdout.write(f"{binary.name} {len(re.findall(INEXACT[stage], binary.asm[stage]))}\n")


def run_stages(graph: nx.Graph, matrices: list[Matrix], bits: int, dtype: torch.dtype) -> None:
    routes = bucket.BucketRoutes(matrices, Routes.of_graph(graph).packing, 0, bits)
    program = bucket.BucketProgram(routes, len(graph), CPU)
    gradient = torch.zeros(sum(matrix.size for matrix in matrices), dtype=dtype)
    for step in (1, 2, 16):
        for stage in program.list_stages(gradient, gradient.float(), TreeMemory().nonfinite, step):
            stage.compute()


def main(target: str, *cases: str) -> None:
    driver = SimpleNamespace(
        get_current_target=lambda: TARGETS[target], get_current_device=lambda: 0, get_current_stream=lambda _: 0
    )
    triton.runtime.driver.set_active(driver)
    task_table.launch = compile_kernel
    bucket.choose_codec = lambda _: TritonCodec
    for bits, dtype in (case.split(":") for case in cases):
        for graph in (nx.path_graph(2), nx.cycle_graph(5), nx.complete_graph(16)):
            for matrices in BUCKETS:
                run_stages(graph, matrices, int(bits), getattr(torch, dtype))


if __name__ == "__main__":
    main(*sys.argv[1:])
