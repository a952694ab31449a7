"""Checks that the ranks of a job agree, in the arguments of `decentral.wrap` and in their progress.

Unequal models, methods or arguments are errors; unequal optimizers and numbers of steps are warnings. `Session.wrap`
calls most of these functions, on all ranks together. Their argument `run_number` counts the models that the job has
wrapped, and keeps their barriers apart.
"""

import json
import warnings
from collections.abc import Collection
from math import ceil, isnan
from socket import gethostname
from zlib import crc32

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from decentral.errors import ConfigError, find_stack_level
from decentral.integrations.loop.arguments.script_identity import (
    compare_scripts,
    describe_script,
    describe_settings,
    refuse,
)
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.events import NodeEvent
from decentral.runtime.launch.nodes.counting import name_rank
from decentral.runtime.launch.rendezvous.differences import find_differences
from decentral.runtime.launch.world import World
from decentral.runtime.model_structure import describe_layers
from decentral.runtime.transport.gpu.devices import count_devices, gpu_uuid


def check_own_device(world: World, run_number: int, device: torch.device) -> None:
    """Raise ConfigError if this host has several devices, and more than an even share of its ranks use `device`.

    That happens without `torch.cuda.set_device`: every rank then computes on the first GPU.
    """
    if world.returns:  # it was counted when the job began
        return
    rank_name = name_rank(world.job.rank, world.ranks.size)
    world = world.job
    host = gethostname()
    device_count = 1 if device.type == "cpu" else count_devices(device.type)
    device_key = (gpu_uuid(device) or f"{host} {device}") if device_count > 1 else ""
    if not device_key:
        world.arrive(f"devices/{run_number}", [host, device_key])
        return
    places = [*world.meet(f"devices/{run_number}", [host, device_key], "decentral.wrap").items()]
    on_device = [rank for rank, (_, key) in places if key == device_key]
    if on_device[0] == world.rank:
        return
    ranks_on_device = len(on_device)
    even_share = ceil(sum(name == host for _, (name, _) in places) / device_count)
    if ranks_on_device > even_share:
        index = "decentral.local_rank()" + (f" % {device_count}" if even_share > 1 else "")
        remedy = f"call torch.{device.type}.set_device({index}) after decentral.init(), before the model is moved"
        raise ConfigError(
            f"{rank_name} has its model on {device}, like another node, although this host has {device_count} devices; "
            f"{remedy}"
        )


def compare_within_node(world: World, model: nn.Module, description: str, ignored: Collection[str]) -> None:
    """Raise ConfigError unless the ranks of this node wrap models of the same shapes, with the same method.

    Args:
        ignored: names of the parameters that may differ.
    """
    shapes = [
        (name, tuple(parameter.shape), parameter.dtype, parameter.requires_grad)
        for name, parameter in model.named_parameters()
        if name not in ignored
    ]
    (digests,) = world.ranks.agree("decentral.wrap", crc32(repr((shapes, description)).encode()))
    if len({*digests}) > 1:
        raise ConfigError(
            f"the ranks of node {world.rank} wrap different models, algorithms or topologies (here {description}); "
            "every rank must call decentral.wrap with the same arguments"
        )


def compare_arguments(
    world: World,
    run_number: int,
    run: int,
    description: str,
    model: nn.Module,
    optimizer: Optimizer,
    arguments: dict[str, str],
) -> None:
    """Compare this rank's script and arguments with node 0's, and warn if the optimizers' settings differ.

    Args:
        run_number: the number of the wrapped model in this job.
        run: digest of the model, algorithm and topology.
        description: description of the algorithm and topology.
        arguments: further arguments of `wrap` that must be equal on all ranks, as text by name.

    Raises:
        ConfigError: the arguments differ, or the script differs in a way that `compare_scripts` refuses.
        LostNeighborError: node 0 timed out.
    """
    model_and_method = describe_layers(model) | {"the method": description}
    script = {"code": model_and_method | describe_script(), "settings": describe_settings()}
    optimizer_settings = describe_optimizer(optimizer)
    own_setup = {"run": str(run), "arguments": arguments, "optimizer": optimizer_settings, **script}
    first_setup = json.loads(world.broadcast_text(f"wrap/{run_number}", json.dumps(own_setup)))  # node 0's
    if first_setup["run"] != own_setup["run"]:
        differences = find_differences(model_and_method, first_setup["code"])
        difference = next((text for name, text in differences.items() if name in model_and_method), description)
        refuse(
            world,
            f"node {world.rank} wraps a different model, algorithm or topology than node 0 ({difference}); every rank "
            "must call decentral.wrap with the same arguments",
        )
    if difference := _find_difference(arguments, first_setup["arguments"]):
        refuse(world, f"node {world.rank} calls decentral.wrap with {difference}; every rank must pass the same value")
    compare_scripts(world, script, first_setup)
    if difference := _find_difference(optimizer_settings, first_setup["optimizer"]):
        line = f"node {world.rank} has an optimizer with {difference}; methods expect the same settings on every node"
        warnings.warn(line, stacklevel=find_stack_level())
        key = f"optimizer/{difference}"
        announcements = world.open_announcements()
        announcements.claim(key)  # this host has shown the warning already
        announcements.post(key, NodeEvent(line))


def describe_optimizer(optimizer: Optimizer) -> dict[str, str]:
    """Return the optimizer's class and the settings of each of its parameter groups, as text by name."""
    settings = {"class": type(optimizer).__name__}
    for number, group in enumerate(optimizer.param_groups):
        suffix = f" of group {number}" if number else ""
        for name, value in group.items():
            plain = value.tolist() if isinstance(value, Tensor) else value
            if name != "params" and isinstance(plain, int | float | str | tuple | None):
                settings[name + suffix] = str(plain)
    return settings


def _find_difference(settings: dict[str, str], first_settings: dict[str, str]) -> str:
    """Describe the first setting that differs, as `lr=0.2, where node 0 has 0.1`; empty if all are equal."""
    return next(iter(find_differences(settings, first_settings, "=").values()), "")


def gather_sample_counts(world: World, driver: RankDriver, run_number: int, samples: int | None) -> list[int]:
    """Return each node's number of training samples; 1 for each node if `samples` is None.

    All ranks call this function together. A rank that comes to a running job reads what the others have gathered. A
    vacant node, which no rank has taken yet, gets the mean of the other nodes' numbers.
    """
    if samples is None:
        return [1] * world.size
    counts = []
    if not world.returns:
        rows = driver.gather({world.rank: [float(samples)]}, world.transport.connect_timeout_s)
        by_node = {node: int(count) for node, (count,) in enumerate(rows) if not isnan(count)}
        mean_count = sum(by_node.values()) // len(by_node)
        counts = [by_node.get(node, mean_count) for node in range(world.size)]
    return list(json.loads(world.broadcast_text(f"samples/{run_number}", json.dumps(counts))))
