"""What is told to whoever has a model on a GPU, which needs neither a GPU nor triton."""

import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from decentral.errors import Notice
from decentral.primitives.dispatch import runs_on_kernels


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
    """Triton may be installed without a C compiler, and would then raise in the first step."""
    kernels = SimpleNamespace(launch_fixed_kernels=Mock(side_effect=RuntimeError("Failed to find\nC compiler.")))
    monkeypatch.setitem(sys.modules, "decentral.primitives.kernels.trial", kernels)
    x = SimpleNamespace(is_cuda=True, is_cpu=False, is_meta=False, device=torch.device("meta"))
    with pytest.warns(Notice, match=r"cannot run on meta \(RuntimeError: Failed to find C compiler.\), so a slower"):
        assert not runs_on_kernels(x)
    assert kernels.launch_fixed_kernels.call_count == 1
