"""Carries the method's state of each rank between the ranks of a node and the checkpoints of its first rank.

A snapshot of such a node has the whole model and optimizer, and under `RANK_PREFIX` the bytes of each rank's other
state. Ranks send and receive one after the other, to save memory.
"""

from dataclasses import replace

import torch
from torch import Tensor

from decentral.errors import ConfigError
from decentral.experiment.loops.snapshot import RANK_PREFIX, Snapshot
from decentral.runtime.replica.replica import Replica
from decentral.runtime.state_serialization import read_bytes, write_bytes
from decentral.runtime.transport.groups.node_ranks import NodeRanks

_SAVE = "a checkpoint"
_LOAD = "the load of a checkpoint"


def gather_states(replica: Replica) -> dict[str, Tensor]:
    """Return the state of each rank as a tensor of bytes on the first rank, and nothing on the others."""
    ranks = replica.ranks
    saved = replica.state_dict()
    contents = [write_bytes({key: value for key, value in saved.items() if key != "algorithm"}, saved["algorithm"])]
    if not ranks.is_first:
        ranks.select((0, ranks.index)).gather_bytes(_SAVE, contents[0])
        return {}
    contents += [ranks.select((0, index)).gather_bytes(_SAVE, b"")[1] for index in range(1, ranks.size)]
    return {f"{RANK_PREFIX}{index}": _to_tensor(content) for index, content in enumerate(contents)}


def scatter_snapshot(ranks: NodeRanks, snapshot: Snapshot | None) -> Snapshot | None:
    """Return the first rank's snapshot on each rank, with that rank's state; None if the first rank has none.

    Raises:
        ConfigError: the snapshot is of a node with another number of ranks.
    """
    tensors = {} if snapshot is None else snapshot.tensors
    common = {name: tensor for name, tensor in tensors.items() if not name.startswith(RANK_PREFIX)}
    count = int(ranks.max(_LOAD, len(tensors) - len(common)))
    if count not in (0, ranks.size):
        error = ConfigError(f"found nodes of {ranks.size} ranks; the nodes in the checkpoint have {count}")
        error.echo = not ranks.is_first
        raise error
    content = ranks.broadcast_bytes(_LOAD, b"" if snapshot is None else write_bytes(snapshot.to_document(), common))
    if not content:
        return None
    if ranks.is_first:
        for index in range(1, count):
            ranks.select((0, index)).broadcast_bytes(_LOAD, tensors[f"{RANK_PREFIX}{index}"].numpy().tobytes())
        return snapshot
    received = Snapshot.from_document(*read_bytes(content))
    if not count:
        return received
    own_state = _to_tensor(ranks.select((0, ranks.index)).broadcast_bytes(_LOAD, b""))
    return replace(received, tensors=received.tensors | {f"{RANK_PREFIX}{ranks.index}": own_state})


def load_own_state(replica: Replica, snapshot: Snapshot) -> None:
    """Give a rank its state of the method, if the snapshot has more than model and optimizer."""
    state = snapshot.tensors.get(f"{RANK_PREFIX}{replica.ranks.index}")
    if state is not None:
        document, tensors = read_bytes(state.numpy().tobytes())
        replica.load_state_dict({**document, "algorithm": tensors})


def _to_tensor(content: bytes) -> Tensor:
    return torch.frombuffer(bytearray(content), dtype=torch.uint8)
