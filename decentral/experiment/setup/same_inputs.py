"""Check that all ranks of a run have the same inputs: data, split, model and graph.

Each rank loads and draws them itself, from the experiment and its seed. The user's own code may draw without a seed, or
may be another version on another host.
"""

import json
from collections.abc import Iterator
from zlib import crc32

from decentral.config import Experiment
from decentral.errors import ConfigError
from decentral.experiment.setup.preparation import PreparedRun
from decentral.runtime.launch.rendezvous.differences import ALLOW_VARIABLE, allows_changes, find_differences
from decentral.runtime.launch.world import World
from decentral.runtime.model_structure import describe_layers

FAULTS = {
    "data": "loaded other samples than node 0; all nodes must load identical data: seed all random numbers",
    "split": "assigns the samples to nodes in another way than node 0; all must do it alike: seed all random numbers",
    "model": "built a model of other layers than node 0; all must have the same shapes: seed all random numbers",
    "schedule": "read another learning-rate schedule than node 0; copy the same file to all hosts",
    "graph": "built another graph, or other weights, than node 0, or read another trace; all must be the same: seed "
    "all random numbers",
}


def check_same_inputs(world: World, prepared: PreparedRun, epoch: int) -> None:
    """Compare this rank's inputs with those of node 0; all ranks call this together.

    Raises:
        ConfigError: at all ranks, if one of them differs.
        LostNeighborError: a rank did not report its inputs in time.
    """
    layers = describe_layers(prepared.task.initial_models[0])
    own = {**compute_fingerprints(prepared), "layers": layers}
    first = json.loads(world.broadcast_text(f"inputs/{epoch}", json.dumps(own)))
    different = next((key for key in FAULTS if own[key] != first[key]), None)
    fault = f"node {world.rank} {FAULTS[different]}" if different else ""
    if not fault and not allows_changes() and (differences := find_differences(layers, first["layers"])):
        found = next(iter(differences.values()))
        fault = f"node {world.rank} is refused: {found}; copy the same code to all hosts, or set {ALLOW_VARIABLE}=1"
    if fault and world.returns:
        world.open_announcements().post_event(fault)
    if first_fault := world.broadcast_first_text(f"inputs/{epoch}/faults", fault):
        error = ConfigError(first_fault)
        error.echo = first_fault != fault
        raise error


def list_settings(experiment: Experiment) -> dict[str, str]:
    """Return the values of an experiment as JSON, by keys such as `optimizer.lr`."""
    return dict(_flatten(experiment.model_dump(mode="json"), ""))


def _flatten(section: dict[str, object], prefix: str) -> Iterator[tuple[str, str]]:
    for key, value in section.items():
        if isinstance(value, dict):
            yield from _flatten(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", json.dumps(value)


def compute_fingerprints(prepared: PreparedRun) -> dict[str, int]:
    """Compute a fingerprint of each input that FAULTS names."""
    task = prepared.task
    split = 0
    for shard in () if task.data.is_local else task.shards:
        split = crc32(shard.contiguous().numpy().tobytes(), split)
    tensors = [named for model in task.initial_models for named in (*model.named_parameters(), *model.named_buffers())]
    kinds = [(name, str(tensor.dtype), tuple(tensor.shape)) for name, tensor in tensors]
    return {
        "data": task.fingerprint,
        "split": split,
        "model": crc32(repr(kinds).encode()),
        "schedule": prepared.method.optimizer.schedule.fingerprint,
        "graph": prepared.topology.fingerprint if prepared.topology else 0,
    }
