"""FSDP2 within each node, for a trainer that was set up to divide one model over all ranks of the job.

accelerate is told that there is no FSDP, so it keeps dividing the data and waits for no other node. Its settings still
decide how the model is divided, on the mesh of one node.
"""

from types import SimpleNamespace
from typing import Any

from accelerate import utils as accelerate_utils
from accelerate.state import PartialState
from torch import nn
from torch.optim import Optimizer

from decentral.errors import ConfigError
from decentral.integrations.loop import job
from decentral.integrations.trainers.whole_states import has_shards

_REFUSED_SETTINGS = {
    "cpu_ram_efficient_loading": "with which all ranks of the job get their weights from rank 0",
    "cpu_offload": "but nodes exchange shards on the devices that compute",
}


def take_over_fsdp(accelerator: Any) -> None:
    """Keep an accelerator from dividing a model over all ranks, so that `shard_within_node` can use its settings.

    Raises:
        ConfigError: its settings cannot be used within a node.
    """
    if (plugin := _find_plugin(accelerator)) is None:
        return
    if job.get_session().world.ranks.size == 1 and job.size() > 1:
        raise ConfigError('found FSDP with nodes of one rank; set ranks_per_node, such as "host", or disable FSDP')
    if getattr(plugin, "fsdp_version", 1) != 2 or not hasattr(accelerator, "parallelism_config"):
        raise ConfigError("found FSDP1, or accelerate before 1.10; required: FSDP of version 2, and a newer accelerate")
    for name, reason in _REFUSED_SETTINGS.items():
        value = getattr(plugin, name)
        if value and type(value).__name__ != "OffloadPolicy":  # that class stands for no offloading
            raise ConfigError(f"found FSDP with {name}, {reason}; set it to false")
    if accelerator.parallelism_config is not None:
        raise ConfigError(
            "found a parallelism_config, whose mesh has all ranks of the job; remove it, and for HSDP call fully_shard "
            "yourself, with mesh=decentral.node_mesh(replicas=...)"
        )
    accelerator.state.distributed_type = PartialState().distributed_type


def _find_plugin(accelerator: Any) -> Any:
    return getattr(accelerator.state, "fsdp_plugin", None)


def shard_within_node(accelerator: Any, model: nn.Module, optimizer: Optimizer | None = None) -> None:
    """Divide a model over this node's ranks, which call this together, if the accelerator has FSDP's settings.

    Args:
        optimizer: gets the shards in place of the model's parameters.
    """
    if (plugin := _find_plugin(accelerator)) is None or has_shards(model):
        return
    node = SimpleNamespace(  # what accelerate's functions read of an accelerator
        state=accelerator.state,
        device=accelerator.device,
        mixed_precision=accelerator.mixed_precision,
        is_main_process=accelerator.is_main_process,
        torch_device_mesh=job.node_mesh(accelerator.device.type),
        parallelism_config=SimpleNamespace(fsdp_dim_names=["shard"]),
    )
    plugin.set_auto_wrap_policy(model)
    if plugin.activation_checkpointing:
        accelerate_utils.fsdp2_apply_ac(node, model)
    names = {parameter: name for name, parameter in model.named_parameters()}
    accelerate_utils.fsdp2_prepare_model(node, model)
    for group in [] if optimizer is None else optimizer.param_groups:
        group["params"] = [model.get_parameter(names[old]) if old in names else old for old in group["params"]]
    if hasattr(model, "generate"):
        from torch.distributed.fsdp import register_fsdp_forward_method

        register_fsdp_forward_method(model, "generate")
