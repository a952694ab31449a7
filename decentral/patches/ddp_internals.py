"""Two private parts of torch's DistributedDataParallel (DDP).

A module cannot ask publicly whether DDP runs its forward pass. And DDP rebuilds its buckets, which is a collective, in
the second forward pass; no public method does it at another time.
"""

from torch.nn.parallel import DistributedDataParallel

from decentral.patches.foreign_changes import require_attribute


def find_running_ddp() -> DistributedDataParallel | None:
    """Return the DDP whose forward pass is running, or None."""
    running: DistributedDataParallel | None = require_attribute(
        DistributedDataParallel, "_active_ddp_module", "notice DDP around a wrapped model"
    )
    return running


def rebuild_buckets(ddp: DistributedDataParallel) -> None:
    """Order DDP's buckets as the gradients of its first backward pass arrived; all ranks call it together."""
    require_attribute(ddp.reducer, "_rebuild_buckets", "run the method `ddp`")()
