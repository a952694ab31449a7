"""Private parts of torch's DistributedDataParallel (DDP).

A module cannot ask publicly whether DDP runs its forward pass. And DDP rebuilds its buckets, which is a collective, in
the second forward pass; no public method does it at another time. The tensors that DDP is to leave alone are
listed in a private attribute of the module, which scripts set themselves.

A communication hook gets only a bucket. It is told neither its DDP, nor the divisor that `Join` asks for, nor whether
the script's own hooks have changed the gradients.

Needed by: tests/integrations/test_tree_hook.py
Upstream: https://github.com/pytorch/pytorch/issues/43690, for a public list of ignored tensors. For the rest no report
is known. It needs a bucket that names its DDP and its divisor, and a public way to rebuild buckets.
"""

import sys
from collections.abc import Iterable
from types import FrameType

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from decentral.patches.foreign_changes import require_attribute
from decentral.patches.instances import find_instances

_IGNORED = "_ddp_params_and_buffers_to_ignore"
_SHADOWING = "_match_all_reduce_for_bwd_pass"
_JOIN_PURPOSE = "divide gradients as `Join` asks"


def find_running_ddp() -> DistributedDataParallel | None:
    """Return the DDP whose forward pass is running, or None."""
    running: DistributedDataParallel | None = require_attribute(
        DistributedDataParallel, "_active_ddp_module", "notice DDP around a wrapped model"
    )
    return running


def find_owning_ddp(parameter: Tensor, hook_state: object) -> DistributedDataParallel | None:
    """Return the DDP that has a parameter; of several, the one whose hook has a state. This searches all objects."""
    for includes_frozen in (False, True):
        models = find_instances(DistributedDataParallel, includes_frozen=includes_frozen)
        owners = [ddp for ddp in models if any(own is parameter for own in ddp.parameters())]
        if owners:
            return max(owners, key=lambda ddp: any(state is hook_state for _, state in getattr(ddp, "_comm_hooks", ())))
    return None


def divides_by_active_ranks(ddp: DistributedDataParallel) -> bool:
    """Return whether DDP without a hook would leave the ranks that have joined out of its divisor."""
    join = require_attribute(ddp, "_join_config", _JOIN_PURPOSE)
    counts_ranks = join.enable and join.is_first_joinable
    return counts_ranks and not require_attribute(ddp, "_divide_by_initial_world_size", _JOIN_PURPOSE)


def has_joined() -> bool:
    """Return whether the calling hook has been given zeros by `Join`, since its rank has no more batches."""
    code = require_attribute(DistributedDataParallel, _SHADOWING, _JOIN_PURPOSE).__code__
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code is not code:
        frame = frame.f_back
    return frame is not None


def count_gradient_hooks(parameter: Tensor) -> int:
    """Return how many hooks, other than decentral's, can change a parameter's gradient before DDP takes it."""
    count = 0
    for hooks in (parameter._backward_hooks, parameter._post_accumulate_grad_hooks):
        if hooks:
            count += sum(not str(getattr(hook, "__module__", "")).startswith("decentral.") for hook in hooks.values())
    return count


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
