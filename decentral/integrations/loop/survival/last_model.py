"""Makes sure that a job with `survive` leaves its model behind, even if the rank that was to save it is gone.

Most scripts save on rank 0. If rank 0 is missing at the end, the first living node keeps the last model. If rank 0 is
being restarted, it receives that model, skips all loops, and so reaches the script's own code for saving. Otherwise the
living node writes the model to `FILE`, unless the script has saved it on that node by `decentral.should_save`. Nodes
that are too few to stand for the job (a minority) write their model to `MINORITY_FILE`.
"""

import logging
import os
from contextlib import nullcontext, suppress
from itertools import chain, count
from pathlib import Path

import torch
from safetensors import SafetensorError
from torch import Tensor

from decentral.integrations.loop.model.model_average import ModelAverage
from decentral.runtime.bitwise_equality import is_bitwise_equal
from decentral.runtime.coordination.ending import Fate
from decentral.runtime.coordination.waits import poll
from decentral.runtime.events import log_event
from decentral.runtime.handover import Handover
from decentral.runtime.launch.world import World
from decentral.runtime.replica.flat_model import FlatModel
from decentral.runtime.survival.health import SurvivingHealth
from decentral.runtime.survival.protocol.notices import describe_return
from decentral.runtime.tensor_files import read_large_tensors, write_tensors
from decentral.runtime.transport.links import BrokenLinkError
from decentral.runtime.transport.state_offer import fetch_state, offer_state
from decentral.runtime.transport.store.errors import StoreError

FILE = Path("decentral-model.safetensors")
MINORITY_FILE = Path("decentral-minority.safetensors")
RETURN_S = 300.0
"""Seconds that a restarted node 0 and the node that keeps the last model wait for each other."""


def keep_last_model(average: ModelAverage, health: SurvivingHealth) -> dict[str, Tensor] | None:
    """Return a copy of the last weights if it may be up to this node to save them, and None otherwise.

    All ranks call this when training ends. The weights are the last average if the node has kept it, and otherwise the
    node's own model.
    """
    world = average.world
    last = average.last
    vector = None if last is None else last.vector
    first_node = health.companions[0] if health.companions else None
    is_substitute = first_node == world.rank and (world.rank > 0 or not health.stands_for_job)
    if last is None and first_node is not None and first_node != world.rank and health.stands_for_job:
        # Tell the supervisors, since the first node may save after all others have ended.
        with suppress(StoreError):  # the store is gone
            world.open_ending().name_saver(first_node * world.ranks.size)
    has_vector = vector is not None
    are_in_charge, have_vectors = world.ranks.agree("its end", is_substitute or has_vector, has_vector)
    if not all(are_in_charge):
        return None
    return _copy_weights(average.model, vector if all(have_vectors) else None)


def _copy_weights(model: FlatModel, vector: Tensor | None) -> dict[str, Tensor]:
    """Return copies of the tensors in the module's state dict, unsharded and in CPU memory.

    Args:
        vector: `(d,)`, values to use in place of the trained parameters; None for the present values.
    """
    with torch.no_grad(), nullcontext() if vector is None else model.use_vector(vector.to(model.x.device)):
        tensors = {name: value for name, value in model.module.state_dict().items() if isinstance(value, Tensor)}
        return {name: _gather_whole(tensor).to("cpu", copy=True).contiguous() for name, tensor in tensors.items()}


def _gather_whole(tensor: Tensor) -> Tensor:
    """Gather a sharded tensor from the node's ranks; only detach a plain tensor."""
    whole: Tensor = getattr(tensor, "full_tensor", tensor.detach)()
    return whole


class LastModel:
    """Decides whether this rank saves the job's model, and writes the model itself if nobody else does.

    Attributes:
        health: the node's health in the run of the wrapped model; None before `wrap`.
        weights: what `keep_last_model` has returned at the end of that run.
    """

    def __init__(self, world: World) -> None:
        self.health: SurvivingHealth | None = None
        self.weights: dict[str, Tensor] | None = None
        self._world = world
        self._script_has_asked = False  # a script that never calls `should_save` is taken to save on rank 0
        self._saved_steps: int | None = None  # this node's steps when `should_save` last returned True

    def should_save(self) -> bool:
        """Return whether this rank is the one to save the job's model; see `decentral.should_save`."""
        self._script_has_asked = True
        world = self._world
        if self.health is None:
            return world.speaks_for_job and not world.returns
        is_saver = world.ranks.is_first and self.health.is_first_living
        if is_saver:
            self._saved_steps = self.health.reporter.report.steps
            self.health.report_saved()
        return is_saver

    def rescue(self) -> None:
        """Write the kept weights to a file, unless the script has saved them or node 0 rejoins to save them."""
        world = self._world
        if self.health is None or self.weights is None or not world.ranks.is_first:
            return
        if not self.health.stands_for_job:  # all other hosts may have lost power
            _write(world, self.weights, MINORITY_FILE, "its model, in case no other host is left,")
            return
        if self._saved_steps == self.health.reporter.report.steps:
            return
        with suppress(StoreError):  # the store is gone
            if not self._script_has_asked and world.ranks.size == 1 and _serve_first_node(world, self.weights):
                return
        _write(world, self.weights, FILE, "the job's model, since the node that was to save it is missing,")


def _write(world: World, weights: dict[str, Tensor], file: Path, what: str) -> None:
    """Write the weights to `file` or beside it, and log a warning in which `what` describes them."""
    file = _choose_file(file, weights)
    write_tensors(file, weights)
    line = f"node {world.rank} has written {what} to {file.resolve()}"
    log_event(logging.WARNING, "model_rescued", line, node=world.rank)


def _choose_file(wanted: Path, weights: dict[str, Tensor]) -> Path:
    """Return `wanted`, or `NAME-2`, `NAME-3`, ... if it holds something else, such as the model of an earlier job."""
    numbered = (wanted.with_stem(f"{wanted.stem}-{number}") for number in count(2))
    return next(file for file in chain([wanted], numbered) if not os.path.lexists(file) or _holds(file, weights))


def _holds(file: Path, weights: dict[str, Tensor]) -> bool:
    """Whether a file has these weights, as when another node with the same disk has written them."""
    with suppress(OSError, SafetensorError):
        return is_bitwise_equal(dict(sorted(read_large_tensors(file).items())), dict(sorted(weights.items())))
    return False


def _serve_first_node(world: World, weights: dict[str, Tensor]) -> bool:
    """Offer the weights to node 0 if it is rejoining; return whether node 0 has run its script to the end."""
    ending = world.open_ending()

    def is_decided() -> bool:
        fate = ending.read_exit(0).fate
        return fate is Fate.FINISHED or (world.is_evicted(0) and fate is not Fate.RESTARTED)

    if not is_decided():
        line = f"node {world.rank} is waiting for node 0 to rejoin and fetch the final model"
        log_event(logging.WARNING, "long_wait", line, node=world.rank)
        with offer_state(world.port, Handover({}, weights)) as offer:
            ending.offer_last_model(offer)
            poll(is_decided, RETURN_S)
    return ending.read_exit(0).fate is Fate.FINISHED


def take_last_model(world: World, model: FlatModel) -> bool:
    """If this is node 0 and has rejoined after the run's end, load the last model; return whether it was loaded."""
    ending = world.open_ending()
    if not (world.returns and world.rank == 0 and world.ranks.size == 1 and ending.is_training_over()):
        return False
    # Without an offer, the supervisor ends this process.
    if not poll(lambda: ending.find_last_model() is not None, RETURN_S):
        return False
    try:
        last = fetch_state(world.port, str(ending.find_last_model()).encode(), 0, Handover({}, {}), world.notify)
    except (BrokenLinkError, OSError):
        return False
    model.module.load_state_dict(last.tensors, strict=False)
    world.notify(describe_return(0, "the job's final model"))
    return True
