"""Snapshots of one node: everything that a checkpoint holds of the node."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from torch import Tensor, nn

from decentral.errors import ConfigError
from decentral.experiment.training.objective import Objective
from decentral.interface.algorithm import State
from decentral.interface.peer import Block, Layout
from decentral.runtime import pieces
from decentral.runtime.state_serialization import pack, unpack

RANK_PREFIX = "ranks."


@dataclass(frozen=True)
class Snapshot:
    """One node between two rounds.

    Attributes:
        round: number of rounds completed.
        seconds: training time so far, by the clock of this node's process.
        bytes_sent: by the node so far.
        batches_taken: number of minibatches that the node has drawn.
        layout: position of each trained parameter in the flat vector `state.x`.
        tree: structure of the algorithm's State; its tensors are among `tensors`.
        tensors: those of the State as `state.*`, the module's buffers and frozen parameters as `module.*`, the
            state of adaptive batch sizes as `batches.*`, and running statistics that fit `state.x` better than the
            module's as `statistics.*`. If the node has several ranks, the State is only the model and the optimizer,
            and `ranks.*` has the bytes of each rank's other fields.
        progress: `NodeProgress` of an asynchronous run, with tensors `course.*`; None in runs with rounds.
        names: for each name of the module's `state_dict`, the one under which it is stored; None if they are the same,
            as without tied weights and without buffers that are not persistent.
    """

    round: int
    seconds: float
    bytes_sent: int
    batches_taken: int
    layout: Layout
    tree: Any
    tensors: dict[str, Tensor]
    progress: Any = None
    names: Mapping[str, str] | None = None

    def model_state_dict(self) -> dict[str, Tensor]:
        """Return the node's model under the module's own names."""
        x = self.tensors["state.x"]
        trained = {block.name: block.of(x).clone() for block in self.layout}
        others = {name.removeprefix("module."): t for name, t in self.tensors.items() if name.startswith("module.")}
        return trained | others | self.statistics

    @property
    def statistics(self) -> dict[str, Tensor]:
        """The running statistics that were computed for this snapshot, under the module's own names."""
        prefix = "statistics."
        return {name.removeprefix(prefix): t for name, t in self.tensors.items() if name.startswith(prefix)}

    def to_document(self) -> dict[str, Any]:
        """Return everything but the tensors, as a JSON document."""
        document = {
            "round": self.round,
            "seconds": self.seconds,
            "bytes_sent": self.bytes_sent,
            "batches_taken": self.batches_taken,
            "layout": [[block.name, list(block.shape), block.start] for block in self.layout],
            "state": self.tree,
        }
        document |= {} if self.names is None else {"names": self.names}
        return document if self.progress is None else document | {"course": self.progress}

    def for_another_node(self) -> "Snapshot":
        """Return the model and the optimizer alone: what else the State holds is of this node's own neighbors."""
        kind, (module, name, fields) = next(iter(self.tree.items()))
        tree = {kind: [module, name, {field: fields[field] for field in ("x", "local")}]}
        progress = self.progress
        if progress is not None:  # nor has it this node's earlier models, or its links in virtual time
            module, name, fields = progress[kind]
            progress = {kind: [module, name, fields | {"kept": pack({}, "course")[0], "clock": None}]}
        tensors = {name: tensor for name, tensor in self.tensors.items() if not name.startswith(RANK_PREFIX)}
        return replace(self, tree=tree, tensors=_leave_out_sums(tensors), progress=progress)

    @classmethod
    def from_document(cls, document: Mapping[str, Any], tensors: dict[str, Tensor]) -> "Snapshot":
        """Create a snapshot from its JSON document and its tensors."""
        layout = tuple(Block(name, tuple(shape), start) for name, shape, start in document["layout"])
        return cls(
            document["round"],
            document["seconds"],
            document["bytes_sent"],
            document["batches_taken"],
            layout,
            document["state"],
            tensors,
            document.get("course"),
            document.get("names"),
        )


def capture(
    state: State, objective: Objective, round: int, seconds: float, bytes_sent: int, progress: object = None
) -> Snapshot:
    """Take a snapshot of a node, in an asynchronous run with its `NodeProgress` as `progress`.

    The tensors share the node's memory: write them before the node continues.

    Raises:
        ConfigError: the State of the algorithm or of the local optimizer cannot be stored in a checkpoint.
    """
    tree, tensors = pack(state, "state")
    progress_tree, progress_tensors = pack(progress, "course", state.x.device)
    tensors |= progress_tensors
    tensors |= _list_objective_tensors(objective)
    tensors |= {f"statistics.{name}": tensor for name, tensor in objective.estimate_statistics(state.x, round).items()}
    taken = objective.batches.taken
    names = _find_stored_names(objective.module)
    return Snapshot(round, seconds, bytes_sent, taken, objective.layout, tree, tensors, progress_tree, names)


def restore(snapshot: Snapshot, state: State, objective: Objective) -> None:
    """Restore in place a State that `init` returned, the module's buffers, and the position among the minibatches.

    A large snapshot then gives up its model, which the node has copied.

    Raises:
        ConfigError: the snapshot is of another model or another program.
    """
    if tuple(snapshot.layout) != tuple(objective.layout):
        raise ConfigError("the checkpoint is of another model: its parameters have other names or shapes")
    _restore_objective(objective, snapshot.tensors, snapshot.batches_taken)
    unpack(snapshot.tree, snapshot.tensors, state)
    model = [name for name in snapshot.tensors if name == "state.x" or name.startswith("module.")]
    if sum(snapshot.tensors[name].nbytes for name in model) > pieces.LARGE_BYTES:
        for name in model:
            del snapshot.tensors[name]


@dataclass(frozen=True)
class SharedObjective:
    """What a node that comes back takes from its neighbor's objective."""

    objective: Objective

    def state_dict(self) -> dict[str, Any]:
        return {
            "tensors": _leave_out_sums(_list_objective_tensors(self.objective)),
            "taken": self.objective.batches.taken,
        }

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        _restore_objective(self.objective, state_dict["tensors"], state_dict["taken"])


def _list_objective_tensors(objective: Objective) -> dict[str, Tensor]:
    tensors = {f"module.{name}": tensor.detach().contiguous() for name, tensor in _untrained(objective.module).items()}
    if objective.sparsity is not None:
        tensors |= {f"sparsity.{name}": tensor for name, tensor in objective.sparsity.state.items()}
    if objective.adaptive_batches is not None:
        tensors |= {f"batches.{name}": tensor for name, tensor in objective.adaptive_batches.state_dict().items()}
    return tensors


def _leave_out_sums(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Leave out the sums of gradients of adaptive batches, which are of one node's own samples."""
    return {name: tensor for name, tensor in tensors.items() if not name.startswith("batches.sums.")}


def _restore_objective(objective: Objective, tensors: Mapping[str, Tensor], batches_taken: int) -> None:
    own = _untrained(objective.module)
    saved = {name.removeprefix("module."): t for name, t in tensors.items() if name.startswith("module.")}
    if {name: (t.shape, t.dtype) for name, t in own.items()} != {name: (t.shape, t.dtype) for name, t in saved.items()}:
        raise ConfigError("the checkpoint is of another model: its buffers have other names, shapes or types")
    for name, tensor in objective.sparsity.state.items() if objective.sparsity else ():
        tensor.copy_(tensors[f"sparsity.{name}"])
    for name, tensor in own.items():
        tensor.detach().copy_(saved[name])
    objective.batches.taken = batches_taken
    if objective.adaptive_batches is not None:
        sizes = {key.removeprefix("batches."): t for key, t in tensors.items() if key.startswith("batches.")}
        objective.adaptive_batches.load_state_dict(sizes)


def _find_stored_names(module: nn.Module) -> dict[str, str] | None:
    stored = dict(module.named_parameters()) | dict(module.named_buffers())
    by_identity = {id(tensor): name for name, tensor in stored.items()}
    found = {name: by_identity.get(id(value), name) for name, value in module.state_dict(keep_vars=True).items()}
    names = {name: own for name, own in found.items() if own in stored}
    return None if names.keys() == stored.keys() else names


def _untrained(module: nn.Module) -> dict[str, Tensor]:
    frozen = {name: parameter for name, parameter in module.named_parameters() if not parameter.requires_grad}
    return frozen | dict(module.named_buffers())
