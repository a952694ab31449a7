"""Writes and loads what each node adds to a trainer's checkpoint, so that a run can go on exactly.

The trainer's own files have only the merged model. A node's state has these keys:

    step       the trainer's step
    buffers    the node's own buffers, by name
    rounds     for each wrapped optimizer: `weights`, the node's own as a vector; `optimizer`; `algorithm`;
               `local`, the values of the optimizer's parameters that stay each rank's own

Each rank of a node writes a file, with its share of that state.
"""

import json
import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import load_file
from torch import nn

from decentral.errors import ConfigError
from decentral.integrations.loop import api, job
from decentral.integrations.loop.state.shared_state import divide_optimizer
from decentral.integrations.loop.wrapped_model import WrappedModel
from decentral.runtime.events import log_event
from decentral.runtime.handover import to_plain
from decentral.runtime.state_serialization import pack, unpack
from decentral.runtime.tensor_files import write_tensors

NodeState = Mapping[str, Any]


def name_rank_suffix() -> str:
    """Return what tells this rank's file from those of the node's other ranks; empty if there are none."""
    ranks = job.get_session().world.ranks
    return f"_rank_{ranks.index}" if ranks.size > 1 else ""


def name_node_file() -> str:
    """Return the name of this rank's file in a checkpoint's folder."""
    # Other programs load all files that end in .safetensors as weights.
    return f"decentral_node_{job.rank()}{name_rank_suffix()}.state"


def dump_node_state(model: nn.Module, step: int) -> dict[str, Any]:
    """Return the node's state, which shares memory with the run; all ranks call it together."""
    wrapped_models = api.list_wrapped(model)
    rounds = []
    for wrapped in wrapped_models:
        algorithm = wrapped.state_dict()  # first, since messages in flight change the weights
        wrapped.model.read_parameters()
        optimizer = divide_optimizer(wrapped.optimizer, wrapped.model).state_dict()
        local = [parameter.detach() for parameter in wrapped.model.local_tensors.parameters]
        rounds.append({"weights": wrapped.model.x, "optimizer": optimizer, "algorithm": algorithm, "local": local})
    return {
        "step": step,
        "buffers": wrapped_models[0].average.read_own_buffers() if wrapped_models else {},
        "rounds": rounds,
    }


def write_node_state(model: nn.Module, step: int, folder: Path) -> None:
    """Write the node's file to a checkpoint's folder, whole or not at all."""
    folder.mkdir(parents=True, exist_ok=True)
    tree, tensors = pack(to_plain(dump_node_state(model, step)), "node")
    on_cpu = {name: tensor.cpu() for name, tensor in tensors.items()}
    write_tensors(folder / name_node_file(), on_cpu, {"tree": json.dumps(tree)})


def remove_node_states(folder: Path) -> None:
    """Remove all nodes' files from a checkpoint's folder."""
    for file in folder.glob("decentral_node_*.state"):
        file.unlink(missing_ok=True)


def read_node_state(folder: Path) -> NodeState | None:
    """Return what `write_node_state` has written on this node; None if it is missing, or damaged."""
    try:
        with safe_open(folder / name_node_file(), "pt") as file:
            tree = json.loads(file.metadata()["tree"])
        saved: NodeState = unpack(tree, load_file(folder / name_node_file()), None)
    except (OSError, SafetensorError):
        return None
    return saved


def load_node_state(model: nn.Module, saved: NodeState | None, checkpoint: object) -> bool:
    """Load the node's state after the trainer's own loads, and return whether that was possible.

    All ranks call this function together. Unless every node has a state that fits, no node loads its state: the method
    then starts anew from the merged model, and a line of the log says why.

    Args:
        checkpoint: names the checkpoint that this node resumes from; None if the node has none.
    """
    wrapped_models = api.list_wrapped(model)
    if not wrapped_models or wrapped_models[0].world.returns:  # it takes a neighbor's state
        return False
    world = wrapped_models[0].world
    own_reason = _find_misfit(wrapped_models, saved)
    reason = max(world.ranks.gather_bytes("the load of a checkpoint", own_reason.encode())).decode()  # of any rank
    flags = [float(bool(reason)), float(checkpoint is not None)]  # cannot load; has a checkpoint
    rows = wrapped_models[0].driver.gather({world.rank: flags}, world.transport.connect_timeout_s)
    if any(lacks == 1 for lacks, _ in rows):
        speaker = next((node for node, row in enumerate(rows) if row == [1, 1]), None)
        if world.rank == speaker and world.ranks.is_first:
            line = f"all nodes start from the averaged model of {checkpoint}, since node {world.rank} {reason}"
            log_event(logging.WARNING, "resumed_merged", line, node=world.rank)
        for wrapped in wrapped_models:
            wrapped.hooks.accept_partial_load()
        return False
    assert saved is not None
    with torch.no_grad():
        for name, buffer in model.named_buffers():
            if name in saved["buffers"] and saved["buffers"][name].shape == buffer.shape:  # not a cache that has grown
                buffer.copy_(saved["buffers"][name])
        for wrapped, state in zip(wrapped_models, saved["rounds"], strict=True):
            wrapped.model.check_unchanged()  # which takes back parameters that `model.to` has copied
            wrapped.model.point_together_at(wrapped.model.x.copy_(state["weights"]))
            for parameter, values in zip(wrapped.model.local_tensors.parameters, state.get("local", ()), strict=False):
                parameter.copy_(values)
            divide_optimizer(wrapped.optimizer, wrapped.model).load_state_dict(state["optimizer"])
            wrapped.load_state_dict(state["algorithm"])
    return True


def check_same_step(wrapped: WrappedModel, step: int) -> None:
    """Raise ConfigError at all ranks, which call it together, unless their trainers begin at the same step."""
    world = wrapped.world
    steps = [int(row[0]) for row in wrapped.driver.gather({world.rank: [float(step)]}, world.transport.timeout_s)]
    if min(steps) != max(steps):
        raise ConfigError(
            f"node {steps.index(min(steps))} begins at step {min(steps)}, and node {steps.index(max(steps))} at "
            f"{max(steps)}; copy the newest checkpoint to all hosts, or train with `survive`, which distributes it"
        )


def _find_misfit(wrapped_models: list[WrappedModel], saved: NodeState | None) -> str:
    """Return why a node's state cannot be loaded, as the end of a sentence about the node; empty if it can."""
    if saved is None:
        return "has no intact state file there"
    if len(saved["rounds"]) != len(wrapped_models):
        return f"has saved {len(saved['rounds'])} optimizers, not {len(wrapped_models)}"
    try:
        for wrapped, state in zip(wrapped_models, saved["rounds"], strict=True):
            wrapped.saver.check(state["algorithm"])
    except ConfigError as error:
        return str(error).partition(";")[0]
    return ""


@contextmanager
def keep_saved_plan(arguments: Mapping[str, Any], saved: NodeState | None) -> Iterator[Mapping[str, Any]]:
    """Yield the arguments of `wrap`, with the saved plan for `topology: auto` if the number of nodes is the same."""
    given = arguments.get("topology")
    topology = given if isinstance(given, Mapping) else {"name": given}
    algorithm = saved["rounds"][0]["algorithm"] if saved and saved["rounds"] else {}
    if topology.get("name") != "auto" or "plan" not in algorithm or algorithm["nodes"] != job.size():
        yield arguments
        return
    with TemporaryDirectory() as folder:
        file = Path(folder, "plan.yaml")
        file.write_text(algorithm["plan"], encoding="utf-8")
        yield {**arguments, "topology": {"file": str(file), **topology}}
