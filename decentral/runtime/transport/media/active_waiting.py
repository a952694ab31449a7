"""A short wait for another process of the host, without sleeping.

Waking a process that sleeps takes as long as a step of a small model, above all in a virtual machine, whose idle cores
halt. A process that only yields its core stays awake, and still lets other ranks on that core compute.

Links and barriers in shared memory try this first, and go to sleep only if it returns False.
"""

import os
from collections.abc import Callable
from time import monotonic

ACTIVE_S = 2e-3
"""Longest active wait. In a longer wait, the cost of waking is small by comparison."""


def wait_actively(is_ready: Callable[[], object]) -> bool:
    """Return True as soon as `is_ready` returns something true, or False after ACTIVE_S."""
    end = monotonic() + ACTIVE_S
    while not is_ready():
        if monotonic() > end:
            return False
        os.sched_yield()
    return True
