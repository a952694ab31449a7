"""Counts the collectives that this rank has begun in torch's default process group, and names one under way.

torch has no hook before a collective, and keeps the count by which it matches them between ranks private.

Needed by: tests/integrations/loop/test_ddp_habits.py
Upstream: https://github.com/pytorch/pytorch/pull/186300, which adds hooks before and after a collective; torch 2.13
does not offer them in Python.
"""

import sys
import traceback
from pathlib import Path

import torch.distributed as dist


def count_collectives() -> int:
    """Return a number that grows with each collective; always 0 without a default group, or one that does not count.

    Any thread may call this.
    """
    try:
        return int(dist.group.WORLD._get_sequence_number_for_group())  # type: ignore[union-attr]
    except (AttributeError, RuntimeError):
        return 0


def may_wait_for_collective(thread: int) -> bool:
    """Return whether a thread is within torch.distributed, or the default group has NCCL, whose calls return early."""
    try:
        has_nccl = "nccl" in dist.get_backend_config()
    except ValueError:  # there is no default group
        return False
    return has_nccl or _find_call(thread)[1] > 0


def name_collective(thread: int) -> str:
    """Return the call of torch.distributed in which a thread is, and its place; on a GPU the thread may be further."""
    stack, depth = _find_call(thread)
    if not depth:
        return "a collective of torch.distributed"
    name = next((frame.name for frame in stack[depth:] if frame.name != "wrapper"), stack[depth].name)
    caller = stack[depth - 1]
    return f"`torch.distributed.{name}` ({Path(caller.filename).name}, line {caller.lineno})"


def _find_call(thread: int) -> tuple[traceback.StackSummary, int]:
    """Return a thread's stack, and the depth of its outermost frame in torch.distributed, or 0 if it has none."""
    stack = traceback.extract_stack(sys._current_frames().get(thread))
    folder = Path(dist.__file__).parent
    return stack, next((depth for depth, frame in enumerate(stack) if Path(frame.filename).is_relative_to(folder)), 0)
