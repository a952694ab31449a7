"""Tells a hook how it stands to a backward pass: whether it runs in one, and whether one will repeat its forward pass.

A wrapped model begins a round in its first forward pass with gradients. But activation checkpointing runs a forward
pass without gradients first, and repeats it within the backward pass. torch has no public function that tells either
of these from an evaluation or an ordinary pass, and none that calls back at the end of a backward pass.
"""

import sys
from collections.abc import Callable
from types import FrameType

import torch

from decentral.patches.foreign_changes import require_attribute

_PURPOSE = "follow backward passes"
_get_graph_task: Callable[[], int] = require_attribute(torch._C, "_current_graph_task_id", _PURPOSE)
_NO_GRAPH_TASK = -1
_ENGINE = require_attribute(torch.autograd.Variable, "_execution_engine", _PURPOSE)


def will_be_recomputed() -> bool:
    """Return whether the caller runs in the `forward` of an autograd.Function that takes part in a backward pass.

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
    """Return whether the calling thread runs a backward pass."""
    return _get_graph_task() != _NO_GRAPH_TASK


def call_after_backward(callback: Callable[[], None]) -> None:
    """Call back at the end of the backward pass that the calling thread runs, after all callbacks queued before."""
    _ENGINE.queue_callback(callback)
