"""Tells a hook how it stands to a backward pass: whether it runs in one, and whether one will repeat its forward pass.

A wrapped model begins a round in its first forward pass with gradients. But activation checkpointing runs a forward
pass without gradients first, and repeats it within the backward pass. torch has no public function that tells the
first of these from an evaluation, and none that calls back at the end of a backward pass.

Needed by: tests/integrations/loop/model/test_checkpointing.py
Upstream: https://github.com/pytorch/pytorch/pull/193958 makes `queue_callback` public; torch 2.13 does not have it. For
a function that tells whether a forward pass will be repeated, no report is known.
"""

import sys
from collections.abc import Callable
from types import FrameType

import torch
from torch.utils.module_tracker import ModuleTracker

from decentral.patches.foreign_changes import require_attribute

_ENGINE = require_attribute(torch.autograd.Variable, "_execution_engine", "follow backward passes")
_TRACKER = ModuleTracker()  # never entered, so it sets no hook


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
    return bool(_TRACKER.is_bw)


def call_after_backward(callback: Callable[[], None]) -> None:
    """Call back at the end of the backward pass that the calling thread runs, after all callbacks queued before."""
    _ENGINE.queue_callback(callback)
