"""Three private parts of torch's DistributedDataParallel (DDP).

A module cannot ask publicly whether DDP runs its forward pass. And DDP rebuilds its buckets, which is a collective, in
the second forward pass; no public method does it at another time. The tensors that DDP is to leave alone are
listed in a private attribute of the module, which scripts set themselves.
"""

from collections.abc import Iterable

from torch import nn
from torch.nn.parallel import DistributedDataParallel

from decentral.patches.foreign_changes import require_attribute

_IGNORED = "_ddp_params_and_buffers_to_ignore"


def find_running_ddp() -> DistributedDataParallel | None:
    """Return the DDP whose forward pass is running, or None."""
    running: DistributedDataParallel | None = require_attribute(
        DistributedDataParallel, "_active_ddp_module", "notice DDP around a wrapped model"
    )
    return running


def rebuild_buckets(ddp: DistributedDataParallel) -> None:
    """Order DDP's buckets as the gradients of its first backward pass arrived; all ranks call it together."""
    require_attribute(ddp.reducer, "_rebuild_buckets", "run the method `ddp`")()


def read_ignored_names(module: nn.Module) -> set[str]:
    """Return the names of the parameters and buffers that a module tells DDP to ignore."""
    # DDP's reducer knows a parameter of the module itself as ".weight".
    return {name.removeprefix(".") for name in getattr(module, _IGNORED, ())}


def set_ignored_names(module: nn.Module, names: Iterable[str]) -> None:
    """Make a DDP that is built around a module neither copy nor average these tensors of its submodules."""
    setattr(module, _IGNORED, [*names])
