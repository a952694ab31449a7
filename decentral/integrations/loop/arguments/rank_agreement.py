"""Compares the arguments of `decentral.wrap` between ranks: unequal ones are errors, unequal optimizers warnings."""

import json
import warnings
from math import ceil, isnan
from socket import gethostname
from zlib import crc32

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from decentral.errors import ConfigError, LostNeighborError, find_stack_level
from decentral.integrations.loop.arguments.script_identity import (
    compare_scripts,
    describe_script,
    describe_settings,
    refuse,
)
from decentral.integrations.loop.steps.round_progress import RoundProgress
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.nodes.counting import name_rank
from decentral.runtime.launch.rendezvous.differences import find_differences
from decentral.runtime.launch.step_counts import poll
from decentral.runtime.launch.world import World
from decentral.runtime.model_structure import describe_layers
from decentral.runtime.transport.gpu.devices import count_devices, gpu_uuid
from decentral.runtime.transport.store.operations import is_first_to_ask

PROGRESS = (
    ("step", "take the same number of steps on every node"),
    ("learning rate", "give schedulers such as ReduceLROnPlateau a value that all nodes share"),
)


def check_own_device(world: World, epoch: int, device: torch.device) -> None:
    """Raise ConfigError if a device has more than its share of the ranks of this host, which has several devices.

    That happens without `torch.cuda.set_device`: every rank then computes on the first GPU.
    """
    if world.returns:  # it was counted when the job began
        return
    who = name_rank(world.job.rank, world.ranks.size)
    world = world.job
    store = world.run_store(epoch, "devices")
    host = f"host {gethostname()}"
    count = 1 if device.type == "cpu" else count_devices(device.type)
    name = (gpu_uuid(device) or f"{host} {device}") if count > 1 else ""
    for key in filter(None, (host, name, "ranks")):
        store.add(key, 1)
    if not name or is_first_to_ask(store, f"first on {name}"):
        return
    starting = len(world.transport.list_starting_nodes(world.size))
    if not poll(lambda: store.add("ranks", 0) == starting, world.transport.connect_timeout_s):
        raise LostNeighborError(f"{who} waited in decentral.wrap for all others until the timeout")
    if store.add(name, 0) > (share := ceil(store.add(host, 0) / count)):
        number = "decentral.local_rank()" + (f" % {count}" if share > 1 else "")
        raise ConfigError(
            f"{who} has its model on {device}, like another node, and this host has {count} devices; call "
            f"torch.{device.type}.set_device({number}) after decentral.init(), before the model is moved"
        )


def compare_within_node(world: World, model: nn.Module, description: str) -> None:
    """Raise ConfigError unless the ranks of this node wrap models of the same shapes, with the same method."""
    shapes = [(name, tuple(each.shape), each.dtype, each.requires_grad) for name, each in model.named_parameters()]
    (digests,) = world.ranks.agree("decentral.wrap", crc32(repr((shapes, description)).encode()))
    if len({*digests}) > 1:
        raise ConfigError(
            f"the ranks of node {world.rank} wrap different models, algorithms or topologies (here {description}); "
            "every rank must call decentral.wrap with the same"
        )


def compare_arguments(
    world: World,
    epoch: int,
    run: int,
    description: str,
    model: nn.Module,
    optimizer: Optimizer,
    arguments: dict[str, str],
) -> None:
    """Compare this rank's script and arguments with node 0's, and warn if the optimizers' settings differ.

    Args:
        epoch: number of the wrapped model in this job.
        run: digest of the model, algorithm and topology.
        description: description of the algorithm and topology.
        arguments: descriptions of further arguments that must be equal.

    Raises:
        ConfigError: the arguments differ, or the script in a way that `compare_scripts` refuses.
        LostNeighborError: node 0 timed out.
    """
    wrapped = describe_layers(model) | {"the method": description}
    script = {"code": wrapped | describe_script(), "settings": describe_settings()}
    own_settings = describe_optimizer(optimizer)
    own = {"run": str(run), "arguments": arguments, "optimizer": own_settings, **script}
    first = json.loads(world.broadcast_text(f"wrap/{epoch}", json.dumps(own)))
    if first["run"] != own["run"]:
        differences = find_differences(wrapped, first["code"])
        found = next((text for name, text in differences.items() if name in wrapped), description)
        refuse(
            world,
            f"node {world.rank} wraps another model, algorithm or topology than node 0 ({found}); "
            "every rank must call decentral.wrap with the same",
        )
    if found := _find_difference(arguments, first["arguments"]):
        refuse(world, f"node {world.rank} calls decentral.wrap with {found}; every rank must give the same")
    compare_scripts(world, script, first)
    if found := _find_difference(own_settings, first["optimizer"]):
        line = f"node {world.rank} has an optimizer with {found}; methods expect the same settings on every node"
        warnings.warn(line, stacklevel=find_stack_level())
        announcements = world.open_announcements()
        announcements.claim(key := f"optimizer/{found}")  # this host has the warning
        announcements.post(key, line)


def describe_optimizer(optimizer: Optimizer) -> dict[str, str]:
    """Return the class and the settings of each parameter group by name, as text."""
    settings = {"class": type(optimizer).__name__}
    for number, group in enumerate(optimizer.param_groups):
        suffix = f" of group {number}" if number else ""
        for name, value in group.items():
            plain = value.tolist() if isinstance(value, Tensor) else value
            if name != "params" and isinstance(plain, int | float | str | tuple | None):
                settings[name + suffix] = str(plain)
    return settings


def _find_difference(own: dict[str, str], first: dict[str, str]) -> str:
    """Describe the first setting that differs, as `lr=0.2, where node 0 has 0.1`; empty if all are equal."""
    return next(iter(find_differences(own, first, "=").values()), "")


def gather_sample_counts(world: World, driver: RankDriver, epoch: int, samples: int | None) -> list[int]:
    """Return the number of training samples by node, or 1 for each if not given; all ranks call this together.

    A rank that comes to a running job reads what the others have gathered. Vacant nodes count as average ones.
    """
    if samples is None:
        return [1] * world.size
    counts = []
    if not world.returns:
        rows = driver.gather({world.rank: [float(samples)]}, world.transport.connect_timeout_s)
        by_node = {node: int(count) for node, (count,) in enumerate(rows) if not isnan(count)}
        counts = [by_node.get(node, sum(by_node.values()) // len(by_node)) for node in range(world.size)]
    return list(json.loads(world.broadcast_text(f"samples/{epoch}", json.dumps(counts))))


def compare_progress(
    driver: RankDriver, node: int, rounds: RoundProgress, optimizer: Optimizer, patience_s: float
) -> None:
    """Wait for all living ranks, and warn if their numbers of steps or their learning rates differ."""
    own = [float(rounds.round), float(optimizer.param_groups[0].get("lr", 0.0))]
    rows = driver.gather({node: own}, patience_s)
    first, *others = driver.living_nodes
    if node != first or rounds.is_asynchronous or not rounds.ranks.is_first:
        return
    for index, (name, advice) in enumerate(PROGRESS):
        if (other := next((number for number in others if rows[number][index] != own[index]), None)) is not None:
            found = f"node {other} is at {name} {rows[other][index]:g}, node {first} at {own[index]:g}"
            warnings.warn(f"{found}; {advice}", stacklevel=find_stack_level())
