"""Refuses tools of other packages that cannot work together with a wrapped model.

torch's data parallelism would average gradients that must stay local to each node. Opacus makes gradients private only
in the optimizer's step, which is too late for a method that sends gradients.
"""

import sys
from collections.abc import Sequence

from torch import nn
from torch.optim import Optimizer

from decentral.errors import ConfigError
from decentral.patches.ddp_internals import find_running_ddp
from decentral.runtime.replica.flat_model import FlatModel

DATA_PARALLEL_MODULES = (
    "torch.nn.parallel.distributed",
    "torch.distributed.fsdp",
    "torch.distributed.tensor",
    "torch.distributed.optim",
)
"""Modules of torch whose classes average a model over ranks, or shard the model or its optimizer."""


def check_not_data_parallel(model: nn.Module, optimizer: Optimizer) -> None:
    """Raise ConfigError if a model or its optimizer uses DDP, FSDP, distributed tensors or a distributed optimizer."""
    for part in (*model.modules(), *model.parameters(), optimizer):
        for kind in type(part).__mro__:
            if kind.__name__ in ("FSDPModule", "DTensor"):
                raise ConfigError(
                    f"found {kind.__name__}, which shards the model over ranks; tell decentral.init how many ranks "
                    "share a model, such as ranks_per_node=8, and pass mesh=decentral.node_mesh() to fully_shard"
                )
        # A second loop, since the class that `fully_shard` makes is of these modules too, and needs the advice above.
        for kind in type(part).__mro__:
            if kind.__module__.startswith(DATA_PARALLEL_MODULES):
                raise ConfigError(
                    f"found {kind.__name__}, which averages or shards the model over ranks by itself; give "
                    f"decentral.wrap the plain model, and an optimizer from torch.optim{_describe_accelerate()}"
                )
    if type(optimizer).__module__.startswith("accelerate."):
        raise ConfigError(
            f"found an optimizer of accelerate; give decentral.wrap the plain torch optimizer{_describe_accelerate()}"
        )


def check_not_within_ddp(model: FlatModel) -> None:
    """Raise ConfigError if DDP runs the current forward pass of a wrapped model, since it would average gradients."""
    outer = find_running_ddp()
    if outer is not None and model.count_trained(outer.parameters()):
        raise ConfigError(
            "found DistributedDataParallel around a model that decentral.wrap returned, whose gradients it would "
            f"average over all ranks; call the wrapped model itself{_describe_accelerate()}"
        )


def check_not_private(parameters: Sequence[nn.Parameter], method: str) -> None:
    """Raise ConfigError if Opacus trains the parameters. Call this function for a `method` that sends gradients."""
    if any(hasattr(parameter, "summed_grad") for parameter in parameters):
        raise ConfigError(
            f"found an Opacus optimizer with {method}, which would send gradients before they are clipped and noised; "
            "use a method that sends only models, such as dsgd or streaming"
        )


def _describe_accelerate() -> str:
    """Return advice for an error message if the script has imported accelerate, whose `prepare` adds DDP."""
    if sys.modules.get("accelerate") is None:
        return ""
    return (
        ". With accelerate, call decentral.integrations.accelerate.wrap_accelerator(accelerator) before `prepare`, "
        "which then wraps the model and the optimizer"
    )
