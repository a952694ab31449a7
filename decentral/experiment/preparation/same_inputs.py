"""Checks that all ranks of a run have the same inputs: data, split, model, learning-rate schedule and graph.

Each rank builds these inputs itself, from the experiment and its seed. They can still differ: the user's own code may
draw random numbers without a seed, or another host may have another version of that code.

The experiment's settings are compared earlier, when a process is admitted to the job; `list_settings` serves that.
"""

import json
from collections.abc import Mapping
from zlib import crc32

from decentral.config import Experiment
from decentral.config.values import flatten_settings
from decentral.errors import ConfigError
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.runtime.events import NodeEvent
from decentral.runtime.launch.rendezvous.differences import ALLOW_VARIABLE, allows_changes, find_differences
from decentral.runtime.launch.world import World
from decentral.runtime.model_structure import describe_layers

FAULTS = {
    "data": (
        "loaded different samples than node 0; all nodes must load identical data: seed all random number generators"
    ),
    "split": (
        "assigns the samples to nodes differently than node 0; all nodes must use the same partition: seed all random "
        "number generators"
    ),
    "model": (
        "built a model with different layers than node 0; all nodes must have the same shapes: seed all random number "
        "generators"
    ),
    "schedule": "read a different learning-rate schedule than node 0; copy the same file to all hosts",
    "graph": (
        "has a different graph, mixing weights or participation trace than node 0; these must be the same on all "
        "nodes: seed all random number generators"
    ),
}
"""For each input, the message that follows "node N" if that node's input differs from node 0's."""


def check_same_inputs(world: World, prepared: PreparedRun, epoch: int) -> None:
    """Compare this rank's inputs with the inputs of node 0. All ranks call this together, before each run.

    A rank that joins a running job calls it alone, and is then the only one to raise. `ALLOW_VARIABLE` permits other
    descriptions of the layers, but no difference in the inputs that FAULTS names.

    Args:
        epoch: a number that keeps this run's keys in the job's store apart from the keys of the job's other runs.

    Raises:
        ConfigError: on all ranks, if the inputs of any rank differ.
        LostNeighborError: a rank did not report its inputs in time.
    """
    layers = describe_layers(prepared.task.initial_models[0])
    inputs = {**compute_fingerprints(prepared), "layers": layers}
    reference = json.loads(world.broadcast_text(f"inputs/{epoch}", json.dumps(inputs)))
    differing_key = next((key for key in FAULTS if inputs[key] != reference[key]), None)
    fault = f"node {world.rank} {FAULTS[differing_key]}" if differing_key else ""
    if not fault and not allows_changes():
        fault = _describe_other_layers(world.rank, find_differences(layers, reference["layers"]))
    if fault and world.returns:  # the running job takes no part in this check, so tell it why this rank is refused
        world.open_announcements().post_event(NodeEvent(fault, "script_differs", {"node": world.rank}))
    if first_fault := world.broadcast_first_text(f"inputs/{epoch}/faults", fault):
        error = ConfigError(first_fault)
        error.echo = first_fault != fault
        raise error


def _describe_other_layers(node: int, differences: Mapping[str, str]) -> str:
    """Return the message for a node whose layers differ from node 0's; an empty text if there are no differences."""
    if not differences:
        return ""
    difference = next(iter(differences.values()))
    return f"node {node} was rejected: {difference}; copy the same code to all hosts, or set {ALLOW_VARIABLE}=1"


def list_settings(experiment: Experiment) -> dict[str, str]:
    """Return each setting of an experiment as a JSON text, under a dotted key such as `optimizer.lr`."""
    settings = flatten_settings(experiment.model_dump(mode="json"))
    return {".".join(keys): json.dumps(value) for keys, value in settings if value != {}}


def compute_fingerprints(prepared: PreparedRun) -> dict[str, int]:
    """Compute a fingerprint of each input that FAULTS names.

    The model's covers the names, dtypes and shapes of its tensors, but not their values. The split's is 0 if each node
    has a table of its own.
    """
    task = prepared.task
    split = 0
    if not task.data.is_local:
        for shard in task.shards:
            split = crc32(shard.contiguous().numpy().tobytes(), split)
    tensors = [named for model in task.initial_models for named in (*model.named_parameters(), *model.named_buffers())]
    signatures = [(name, str(tensor.dtype), tuple(tensor.shape)) for name, tensor in tensors]
    return {
        "data": task.fingerprint,
        "split": split,
        "model": crc32(repr(signatures).encode()),
        "schedule": prepared.method.optimizer.schedule.fingerprint,
        "graph": prepared.topology.fingerprint if prepared.topology else 0,
    }
