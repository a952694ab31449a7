"""Prepares the primitives of trees and streams as a method starts, and says whether that waits for numba."""

import torch
from torch import Tensor

from decentral.primitives.dispatch import prepare_kernels

_is_timed = False


def expect_timing() -> None:
    """Let methods wait for their loops as they start, so that this process never times the definitions."""
    global _is_timed
    _is_timed = True


def prepare_sweeps(like: Tensor) -> None:
    """Prepare `sweep` for vectors with the dtype and the device of `like`."""
    prepare_kernels(like)
    if _is_timed and like.is_cpu:
        load_sweep_loop(like.dtype)


def choose_loop_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype in which the loops of the tree all-reduce take a gradient; other floats need a copy."""
    return dtype if dtype is torch.bfloat16 else torch.float32


def prepare_tree_loops(like: Tensor) -> None:
    """Prepare the loops of the tree all-reduce, if gradients like this one are in CPU memory."""
    if _is_timed and like.is_cpu:
        load_tree_loops(like.dtype)


def load_sweep_loop(dtype: torch.dtype) -> None:
    """Load the loop of `sweep`, if it has one for the dtype. Compile it if numba's cache lacks it."""
    from decentral.primitives.loops.sweep import LOADERS

    if dtype in LOADERS:
        LOADERS[dtype].load()


def load_tree_loops(dtype: torch.dtype = torch.float32) -> None:
    """Load the loops of the tree all-reduce for gradients of a dtype. Compile those that numba's cache lacks."""
    from decentral.primitives.loops import hops, norms

    norms.LOADERS[choose_loop_dtype(dtype)].load()
    hops.LOADERS[choose_loop_dtype(dtype)].load()
