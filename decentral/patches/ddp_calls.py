"""Shows the calls of every DistributedDataParallel (DDP) to `decentral compare`, in a script that knows nothing of it.

torch has no hook for the construction of a DDP, and a communication hook cannot be replaced. A global hook for all
modules would slow each layer, and hinder torch.compile. The store of the default process group is private in torch 2.8.

This module is imported as the last part of `import torch`, which a module of this package may be running. So it imports
none of them.

Needed by: tests/experiment/script_comparison/test_ddp_scripts.py
Upstream: No report is known. It needs a global hook that sees each new DDP, and a way to replace its own hook.
"""

from collections.abc import Callable
from functools import wraps
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

register_hook_now = DistributedDataParallel.register_comm_hook
"""DDP's own method, which `intercept_ddp` replaces."""


def intercept_ddp(
    before_forward: Callable[[DistributedDataParallel], None],
    hold_hook: Callable[[DistributedDataParallel, Any, Any], bool],
) -> None:
    """Call back before each forward pass of a DDP, and when it is given a communication hook.

    Args:
        hold_hook: gets the DDP, the hook's state and the hook. If it returns True, the hook is not registered.
    """
    forward = DistributedDataParallel.forward
    uncompiled = torch._disable_dynamo(before_forward)  # type: ignore[attr-defined]

    @wraps(forward)
    def run_forward(self: DistributedDataParallel, /, *inputs: Any, **named: Any) -> Any:
        uncompiled(self)
        return forward(self, *inputs, **named)  # type: ignore[no-untyped-call]

    @wraps(register_hook_now)
    def register_hook(self: DistributedDataParallel, state: Any, hook: Any) -> None:
        if not hold_hook(self, state, hook):
            register_hook_now(self, state, hook)

    DistributedDataParallel.forward = run_forward  # type: ignore[method-assign, assignment]
    DistributedDataParallel.register_comm_hook = register_hook  # type: ignore[method-assign]


def get_default_store() -> Any:
    """Return the store of torch's default process group."""
    return dist.distributed_c10d._get_default_store()
