"""Sets the device of a gloo group, closes a group's connections, and recognizes gloo's threads.

The public constructor of `ProcessGroupGloo` takes its device from an environment variable, which names an interface
and no address; the options that take a device are private. A group's `abort` and `shutdown` leave gloo's connections
open, but a timeout closes them, so one is provoked. And nothing lists gloo's threads, except for their names.

Needed by: tests/runtime/survival/test_guarded_collectives.py
Upstream: https://github.com/pytorch/gloo/pull/388, which lets gloo abort. For public options with a device, and for a
list of gloo's threads, no report is known.
"""

from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
from torch.distributed import ProcessGroupGloo

from decentral.patches.foreign_changes import require_attribute

UNUSED_TAG = 2**31 - 1
"""The tag of the message that is never sent; no other message may have it."""
INSTANT = timedelta(milliseconds=1)
"""The shortest timeout of a wait; zero would mean the group's own timeout."""


def build_gloo_options(device: Any, timeout_s: float) -> Any:
    """Return the options of a `ProcessGroupGloo` that listens on a gloo device and has a timeout."""
    purpose = "choose the address at which gloo listens"
    options = require_attribute(ProcessGroupGloo, "_Options", purpose)()
    for name, value in {"_timeout": timedelta(seconds=timeout_s), "_devices": [device]}.items():
        require_attribute(type(options), name, purpose)
        setattr(options, name, value)
    return options


def receive_nothing(group: Any, rank: int) -> Any:
    """Post a receive of a message that `rank` never sends. Waiting for it ends by a timeout or with the connection."""
    return group.recv([torch.zeros(1, device="cpu")], rank, UNUSED_TAG)


def abort_gloo_group(group: Any) -> None:
    """Close the connections of a `ProcessGroupGloo`; the operations of all its ranks then fail."""
    for rank in {*range(group.size())} - {group.rank()}:
        with suppress(RuntimeError):  # the provoked timeout, or the connection is closed already
            receive_nothing(group, rank).wait(INSTANT)


def abort_cpu_backend(group: Any) -> None:
    """Close the gloo connections of one of torch.distributed's own process groups, if the group has any."""
    get_backend = require_attribute(group, "_get_backend", "abort a collective that waits for a failed rank")
    with suppress(RuntimeError):  # the group has no backend for the CPU
        abort_gloo_group(get_backend(torch.device("cpu")))


def is_gloo_thread(name: bytes) -> bool:
    """Return whether gloo has started a thread, by the name that the operating system has for the thread."""
    return b"gloo" in name
