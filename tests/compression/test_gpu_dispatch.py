"""What is told to whoever has a model on a GPU, which needs neither a GPU nor triton."""

import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from decentral.compression import Space, build_compressor, check_gpu_support, list_gpu_compressors
from decentral.errors import Notice
from decentral.primitives.dispatch import runs_on_kernels
from tests.support.combinations import for_each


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
def test_triton_is_not_imported_for_main_memory() -> None:
    program = """
import sys
import torch
from decentral.compression import RandomKey, Space, build_compressor
c = build_compressor("fp16", Space(3, torch.float32))
c.encode(torch.ones(3), c.allocate_message(), RandomKey(0, 0, 0))
print("triton" in sys.modules)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=100)
    assert done.stdout == "False\n", done.stderr


def test_a_gpu_does_without_kernels_that_cannot_be_compiled(monkeypatch: pytest.MonkeyPatch) -> None:
    """Triton was taken whenever it was installed, and raised in the first step if there was no C compiler."""
    kernels = SimpleNamespace(launch_fixed_kernels=Mock(side_effect=RuntimeError("Failed to find\nC compiler.")))
    monkeypatch.setitem(sys.modules, "decentral.primitives.kernels.trial", kernels)
    x = SimpleNamespace(is_cuda=True, is_cpu=False, is_meta=False, device=torch.device("meta"))
    with pytest.warns(Notice, match=r"cannot run on meta \(RuntimeError: Failed to find C compiler.\), so a slower"):
        assert not runs_on_kernels(x)
    assert build_compressor("sign", Space(9, torch.float32)).needs_host(x)
    assert kernels.launch_fixed_kernels.call_count == 1
