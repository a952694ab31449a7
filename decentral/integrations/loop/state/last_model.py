"""Sees to it that a job with `survive` leaves its model, although the rank that was to save it is gone.

Most scripts save on rank 0. If that is missing at the end, the first living node keeps the last model. If rank 0 is
being started again, it gets the model, skips all loops, and so saves it as the script says. Otherwise the living node
writes it to `FILE`, unless the script has saved there by `should_save`. A minority's model goes to a file of its own.
"""

import logging
from contextlib import nullcontext, suppress
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import Tensor

from decentral.integrations.loop.model.flat_model import FlatModel
from decentral.integrations.loop.model.model_average import ModelAverage
from decentral.runtime.atomic_write import replace_atomically
from decentral.runtime.events import log_event
from decentral.runtime.handover import Handover
from decentral.runtime.health.node_health import NodeHealth
from decentral.runtime.launch.step_counts import poll
from decentral.runtime.launch.supervision.roster import Roster
from decentral.runtime.launch.world import World
from decentral.runtime.transport.links import BrokenLinkError
from decentral.runtime.transport.survival.liveness import Liveness
from decentral.runtime.transport.survival.state_offer import fetch_state, offer_state

FILE = Path("decentral-model.safetensors")
MINORITY_FILE = Path("decentral-minority.safetensors")
RETURN_S = 300.0
"""Seconds that the two nodes wait for each other."""
_OFFER = "last model"


def keep_last_model(average: ModelAverage) -> dict[str, Tensor] | None:
    """Return the last weights if this node may be the only one to keep them; all ranks call it when training ends."""
    world = average.world
    health = average.driver.health
    last = average.last
    if health is None or not health.survives:
        return None
    vector = None if last is None else last.vector
    first = health.companions[0] if health.companions else None
    is_first = first == world.rank and (world.rank > 0 or not health.stands_for_job)
    if last is None and first is not None and first != world.rank and health.stands_for_job:
        with suppress(RuntimeError):  # the first node may save after all others have ended
            Roster(world.shared_store).name_saver(first * world.ranks.size)
    are_in_charge, have_vectors = world.ranks.agree("its end", is_first or vector is not None, vector is not None)
    return _copy_weights(average.model, vector if all(have_vectors) else None) if all(are_in_charge) else None


def _copy_weights(model: FlatModel, vector: Tensor | None) -> dict[str, Tensor]:
    """Return the module's whole tensors in main memory; `vector: (d,)` replaces the trained parameters."""
    with torch.no_grad(), nullcontext() if vector is None else model.use_vector(vector.to(model.x.device)):
        tensors = {name: each for name, each in model.module.state_dict().items() if isinstance(each, Tensor)}
        return {
            name: getattr(each, "full_tensor", each.detach)().to("cpu", copy=True).contiguous()
            for name, each in tensors.items()
        }


class LastModel:
    """Decides whether this rank saves the job's model, and writes the model itself if nobody else does.

    Attributes:
        health: of the run that was wrapped last; None before the first.
        weights: what `keep_last_model` has returned at the end of that run.
    """

    def __init__(self, world: World) -> None:
        self.health: NodeHealth | None = None
        self.weights: dict[str, Tensor] | None = None
        self._world = world
        self._script_has_asked = False  # a script that never calls `should_save` is taken to save on rank 0
        self._saved_steps: int | None = None  # of this node, when `should_save` was last true

    def should_save(self) -> bool:
        """See `decentral.should_save`."""
        self._script_has_asked = True
        world = self._world
        if self.health is None or not self.health.survives:
            return world.speaks_for_job and not world.returns
        is_saver = world.ranks.is_first and self.health.is_first_living
        if is_saver:
            self._saved_steps = self.health.reporter.report.steps
        return is_saver

    def rescue(self) -> None:
        """Write the kept weights to a file, unless the script has saved them or node 0 comes back and does."""
        world = self._world
        if self.health is None or self.weights is None or not world.ranks.is_first:
            return
        if not self.health.stands_for_job:  # all other hosts may have lost power
            _write(world, self.weights, MINORITY_FILE, "its model, in case that no other host is left,")
            return
        if self._saved_steps == self.health.reporter.report.steps:
            return
        with suppress(RuntimeError):  # the store is gone
            if not self._script_has_asked and world.ranks.size == 1 and _serve_first_node(world, self.weights):
                return
        _write(world, self.weights, FILE, "the job's model, since the node that was to save it is missing,")


def _write(world: World, weights: dict[str, Tensor], file: Path, what: str) -> None:
    with replace_atomically(file) as temporary:
        save_file(weights, temporary)
    line = f"node {world.rank} has written {what} to {file.resolve()}"
    log_event(logging.WARNING, "model_rescued", line, node=world.rank)


def _serve_first_node(world: World, weights: dict[str, Tensor]) -> bool:
    """Return whether node 0 has run its script to the end."""
    roster = Roster(world.shared_store)
    liveness = Liveness(world.store)

    def is_decided() -> bool:
        return roster.has_finished(0) or (liveness.is_dead(0) and not roster.is_restarted(0))

    if not is_decided():
        line = f"node {world.rank} waits for node 0, which is coming back, to give it the last model"
        log_event(logging.WARNING, "long_wait", line, node=world.rank)
        with offer_state(world.port, Handover({}, weights)) as offer:
            world.store.set(_OFFER, offer)
            poll(is_decided, RETURN_S)
    return roster.has_finished(0)


def take_last_model(world: World, model: FlatModel) -> bool:
    """Load the last model into a node 0 that has come too late for the run; return whether another node has had it."""
    store = world.store
    if not (world.returns and world.rank == 0 and world.ranks.size == 1 and store.check(["over"])):
        return False
    if not poll(lambda: store.check([_OFFER]), RETURN_S):  # if none comes, the supervisor ends this process
        return False
    try:
        last = fetch_state(world.port, store.get(_OFFER), 0, Handover({}, {}), world.notify)
    except (BrokenLinkError, OSError):
        return False
    model.module.load_state_dict(last.tensors, strict=False)
    world.notify("node 0 is back, with the job's last model")
    return True
