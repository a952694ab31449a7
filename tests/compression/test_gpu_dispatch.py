"""What is told to whoever has a model on a GPU, which needs neither a GPU nor triton."""

import subprocess
import sys

import pytest
import torch

from decentral.compression import Space, build_compressor, check_gpu_support, list_gpu_compressors
from decentral.errors import Notice
from tests.combinations import for_each


def test_those_with_kernels_are_listed() -> None:
    assert list_gpu_compressors() == ["none", "bf16", "fp16", "int8", "sign", "top-k", "threshold"]


@for_each(compression=["qsgd", "natural", "low-rank", "random-k", {"name": "top-k", "values": "natural"}])
def test_others_compress_on_the_cpu_and_say_so(compression: str) -> None:
    c = build_compressor(compression, Space(9, torch.float32))
    with pytest.warns(Notice, match=r"slow for a model on cuda; .* none, bf16, fp16, int8, sign, top-k, threshold,"):
        check_gpu_support(compression, c)
    with pytest.raises(ValueError, match="has no kernels"):
        c.load_kernels()


def test_so_do_all_for_float64_and_for_accelerators_without_cuda() -> None:
    for device, dtype in (("cuda:1", torch.float64), ("xpu:0", torch.float32)):
        with pytest.warns(Notice, match=f"sign compresses on the CPU, which is slow for a model on {device}; "):
            check_gpu_support("sign", build_compressor("sign", Space(9, dtype)), device)


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.unforked
def test_triton_is_not_imported_for_main_memory_and_missed_where_it_is_needed() -> None:
    program = """
import sys
sys.modules["triton"] = None  # as where it is not installed
import torch
from decentral.compression import RandomKey, Space, build_compressor, check_gpu_support
from decentral.errors import MissingEnvironmentError
c = build_compressor("fp16", Space(3, torch.float32))
c.encode(torch.ones(3), c.allocate_message(), RandomKey(0, 0, 0))
try:
    check_gpu_support("fp16", c)
except MissingEnvironmentError as error:
    print(error)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=100)
    assert done.stdout.startswith("found no package triton; required: triton"), done.stderr
    assert done.stdout.count("\n") == 1
