"""Detects forward passes that the backward pass repeats: activation checkpointing first runs them without gradients."""

import sys
from types import FrameType

import torch


def will_be_recomputed() -> bool:
    """Return True if the caller runs in the forward of an autograd.Function that takes part in a backward pass.

    `torch.utils.checkpoint` with `use_reentrant=True` is such a function. It disables gradients as an evaluation does,
    but only a function that is part of a graph has next functions; within `torch.no_grad()` it has none.
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        code = frame.f_code
        # Reading f_locals keeps a frame's variables alive until it ends, so read it only in frames that can match.
        is_function = code.co_name == "forward" and code.co_varnames[:1] == ("ctx",)
        if is_function and getattr(frame.f_locals["ctx"], "next_functions", None):
            return True
        frame = frame.f_back
    return False


def is_in_backward() -> bool:
    """Return True if the calling thread runs a backward pass."""
    return bool(torch._C._current_graph_task_id() != -1)
