"""A driver for Triton that needs no GPU. Triton compiles and launches as usual, but a launch only writes zeros."""

import re
import traceback
from collections import Counter
from threading import current_thread, main_thread
from types import SimpleNamespace
from typing import Any

import torch
import triton
from triton.backends.compiler import GPUTarget
from triton.compiler import CompiledKernel

TARGETS = {
    "sm_80": GPUTarget("cuda", 80, 32),
    "sm_90": GPUTarget("cuda", 90, 32),
    "gfx942": GPUTarget("hip", "gfx942", 64),
}
INEXACT = {"ptx": r"\.ftz|(div|sqrt|rcp)\.(full|approx)", "llir": r"\b(afn|arcp|fast)\b"}
FUSED = {"ptx": r"\bfma\.", "llir": r"call.*@llvm\.fm|\bcontract\b"}
"""By the compiler's last stage that is read. AMD's assembly has fused instructions within each exact division."""
_AMD_WIDTHS = {"ubyte": 1, "sbyte": 1, "ushort": 2, "sshort": 2, "short": 2, "dword": 4, "dwordx2": 8, "dwordx4": 16}
_LAUNCH_OPTIONS = 9  # the arguments of a launcher before those of its kernel


class OfflineGPU:
    """Becomes Triton's driver. Build it before the kernels are imported.

    Attributes:
        compilations: a description of each binary, in the order of their compilation.
        launches: how often each kernel was launched.
    """

    def __init__(self, target: str) -> None:
        self.compilations: list[dict[str, Any]] = []
        self.launches: Counter[str] = Counter()
        gpu = TARGETS[target]
        torch.version.hip = "7.0" if gpu.backend == "hip" else None
        driver = SimpleNamespace(
            get_current_target=lambda: gpu,
            get_current_device=lambda: 0,
            get_current_stream=lambda _: 0,
            launcher_cls=self._build_launcher,
            utils=SimpleNamespace(
                get_device_properties=lambda _: {"max_shared_mem": 1 << 16},
                load_binary=lambda *_: (0, 0, 0, 0, 1024),
                unload_module=lambda _: None,
            ),
        )
        triton.runtime.driver.set_active(driver)
        construct = CompiledKernel.__init__

        def record(binary: Any, *arguments: Any) -> None:
            construct(binary, *arguments)
            self.compilations.append(_describe(binary))

        CompiledKernel.__init__ = record

    def _build_launcher(self, source: Any, _: Any) -> Any:
        def launch(*arguments: Any) -> None:
            for kind, argument in zip(source.signature.values(), arguments[_LAUNCH_OPTIONS:], strict=True):
                _take_argument(kind, argument)
            self.launches[_name(source)] += 1

        return launch


def _take_argument(kind: Any, argument: Any) -> None:
    """Assert that an argument is of the type for which the kernel was compiled, and zero its tensors."""
    if isinstance(kind, tuple):
        if not all(item == "constexpr" for item in kind):
            for pair in zip(kind, argument, strict=True):
                _take_argument(*pair)
    elif kind.startswith("*"):
        assert not argument.is_meta
        assert kind.endswith(str(8 * argument.itemsize))
        argument.data.zero_()
    elif kind != "constexpr":
        assert isinstance(argument, float if kind == "fp32" else int)


def _name(source: Any) -> str:
    function = source.fn.fn
    return f"{function.__module__.rpartition('.')[2]}.{function.__name__}"


def _describe(binary: Any) -> dict[str, Any]:
    stage = next(stage for stage in INEXACT if stage in binary.asm)
    code = binary.asm[stage]
    if stage == "ptx":
        loads = re.findall(r"\bld\.global\S*?(?:\.v(\d))?\.[bufs](\d+)\s", code)
        widths = [int(lanes or 1) * int(bits) // 8 for lanes, bits in loads]
    else:
        loads = re.findall(r"\b(?:global|buffer|flat)_load_([a-z0-9]+)", binary.asm["amdgcn"])
        widths = [_AMD_WIDTHS.get(load, 0) for load in loads]
    return {
        "name": _name(binary.src),
        "caller": _find_caller(),
        "inexact": len(re.findall(INEXACT[stage], code)),
        "fused": len(re.findall(FUSED[stage], code)),
        "load_bytes": sorted(set(widths)),
    }


def _find_caller() -> str:
    """Return who waits for the compilation: "nobody", the "start" of a job, or a "step"."""
    if current_thread() is not main_thread():
        return "nobody"
    frames = traceback.extract_stack()
    is_start = any(frame.name in ("init", "__init__") for frame in frames)
    return "start" if is_start else "step"
