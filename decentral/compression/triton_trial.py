"""Finds out whether Triton works on a GPU. torch's CUDA wheels bring it, but not the compiler that it calls."""

import warnings
from functools import cache
from textwrap import shorten

import torch
from torch import Tensor

from decentral.compression.fusion.outline import Operands, build_outline
from decentral.errors import Notice, find_stack_level


def runs_on_kernels(x: Tensor) -> bool:
    """True if Triton's kernels process this vector, rather than compiled passes or operations of torch."""
    return x.is_cuda and can_run_kernels(x.device)


def prepare_kernels(x: Tensor) -> None:
    """Try Triton on the GPU of a vector, if it is on one. Call it before the first step, which would otherwise wait."""
    runs_on_kernels(x)


@cache
def can_run_kernels(gpu: torch.device) -> bool:
    """Return whether Triton works on a GPU. If it does not, notify the user once."""
    obstacle = find_triton_obstacle(gpu)
    if obstacle is not None:
        warnings.warn(obstacle, Notice, stacklevel=find_stack_level())
    return obstacle is None


def find_triton_obstacle(gpu: torch.device) -> str | None:
    """Compile and launch the kernels that no option changes; return a line for the user if that fails, or None."""
    try:
        from decentral.compression.kernels.casting import adopt_rounded_
        from decentral.compression.kernels.passes import run_on_gpu
        from decentral.compression.kernels.resets import copy_flagged_

        vector = torch.zeros(16, dtype=torch.float32, device=gpu)
        for keeps_remainder in (False, True):
            adopt_rounded_(vector, vector.bfloat16(), keeps_remainder=keeps_remainder)
        copy_flagged_(vector, vector, torch.ones(1, dtype=torch.bool, device=gpu), (0, len(vector)), 0)
        run_on_gpu(build_outline((("zero_", (0,), 0),), (0,)), Operands([1.0], [vector], []), vector, may_wait=True)
    except Exception as error:  # noqa: BLE001  each missing tool, header or library has an error of another class
        cause = shorten(f"{type(error).__name__}: {error}", 120)
        return (
            f"Triton's kernels cannot run on {gpu} ({cause}), so a slower fallback is used; install triton, a C "
            "compiler and Python's headers"
        )
    return None
