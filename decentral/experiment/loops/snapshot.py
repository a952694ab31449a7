"""Snapshots: everything that a checkpoint holds of one node.

`capture` takes a snapshot of a node, and `restore` puts it back. `experiment/checkpoint/` writes and reads the files.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from torch import Tensor, nn

from decentral.errors import ConfigError
from decentral.experiment.tasks.objective import Objective
from decentral.interface.algorithm import State
from decentral.interface.peer import Block, Layout
from decentral.runtime import pieces
from decentral.runtime.state_serialization import pack, unpack

RANK_PREFIX = "ranks."
"""Begins the names of the tensors that hold the state of single ranks, in a node of several ranks."""


@dataclass(frozen=True)
class Snapshot:
    """The saved state of one node, between two rounds or between two segments of an asynchronous run.

    Attributes:
        round: number of rounds completed.
        seconds: training time so far, by the clock of this node's process.
        bytes_sent: number of bytes that the node has sent so far.
        batches_taken: number of minibatches that the node has drawn.
        layout: position of each trained parameter in the flat vector `state.x`.
        tree: structure of the algorithm's State; its tensors are among `tensors`.
        tensors: all tensors, by names whose prefix tells their kind. `state.*` belong to the State. `module.*` are the
            module's buffers and frozen parameters. `sparsity.*` are the state of the sparsity rule, and `batches.*`
            the state of adaptive batch sizes. `statistics.*` are running statistics that fit `state.x` better than the
            module's buffers do. If the node has several ranks, the State has only the model and the optimizer, and
            `ranks.*` has the bytes of each rank's other fields.
        progress: structure of an asynchronous run's `NodeProgress`, whose tensors are `course.*`; None in runs with
            rounds.
        names: maps each name of the module's `state_dict` to the name under which its tensor is stored. None if the
            names are the same, as in a module without tied weights and without non-persistent buffers.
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
        return trained | _select_prefixed(self.tensors, "module.") | self.statistics

    @property
    def statistics(self) -> dict[str, Tensor]:
        """The running statistics that were computed for this snapshot, under the module's own names."""
        return _select_prefixed(self.tensors, "statistics.")

    def to_document(self) -> dict[str, Any]:
        """Return everything but the tensors, as a JSON document."""
        document: dict[str, Any] = {
            "round": self.round,
            "seconds": self.seconds,
            "bytes_sent": self.bytes_sent,
            "batches_taken": self.batches_taken,
            "layout": [[block.name, list(block.shape), block.start] for block in self.layout],
            "state": self.tree,
        }
        if self.names is not None:
            document |= {"names": self.names}
        if self.progress is not None:
            document |= {"course": self.progress}
        return document

    def for_another_node(self) -> "Snapshot":
        """Return a snapshot from which another node, or this node with other neighbors, can resume.

        Of the State it keeps only the model and the optimizer, since the other fields refer to this node's neighbors.
        """
        # `pack` stores a dataclass as {kind: [module of the class, name of the class, fields]}.
        kind, (module, name, fields) = next(iter(self.tree.items()))
        tree = {kind: [module, name, {field: fields[field] for field in ("x", "local")}]}
        progress = self.progress
        if progress is not None:
            # Drop the models that an earlier release kept for evaluation, and the state of its links in virtual time.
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
    """Take a snapshot of a node. In an asynchronous run, pass the node's `NodeProgress` as `progress`.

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
    """Restore a node in place: its State, its module's buffers, and its position among the minibatches.

    `state` is a new State, as the algorithm's `init` returned it. To save memory, the tensors of a large model are
    deleted from the snapshot once the node has copied them.

    Raises:
        ConfigError: the snapshot is of another model or another program.
    """
    if tuple(snapshot.layout) != tuple(objective.layout):
        raise ConfigError("the checkpoint is from a different model: its parameters have different names or shapes")
    _restore_objective(objective, snapshot.tensors, snapshot.batches_taken)
    unpack(snapshot.tree, snapshot.tensors, state)
    model_names = [name for name in snapshot.tensors if name == "state.x" or name.startswith("module.")]
    if sum(snapshot.tensors[name].nbytes for name in model_names) > pieces.LARGE_BYTES:
        for name in model_names:
            del snapshot.tensors[name]


@dataclass(frozen=True)
class SharedObjective:
    """The state of an objective that a node copies from a neighbor when it rejoins a run.

    It has the module's buffers and frozen parameters, the state of sparsity and of adaptive batch sizes, and the number
    of minibatches drawn.
    """

    objective: Objective

    def state_dict(self) -> dict[str, Any]:
        return {
            "tensors": _leave_out_sums(_list_objective_tensors(self.objective)),
            "taken": self.objective.batches.taken,
        }

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        _restore_objective(self.objective, state_dict["tensors"], state_dict["taken"])


def _list_objective_tensors(objective: Objective) -> dict[str, Tensor]:
    """Return the tensors that an objective holds beside the trained parameters, by their names in a snapshot."""
    untrained = _get_untrained_tensors(objective.module)
    tensors = {f"module.{name}": tensor.detach().contiguous() for name, tensor in untrained.items()}
    if objective.sparsity is not None:
        tensors |= {f"sparsity.{name}": tensor for name, tensor in objective.sparsity.state.items()}
    if objective.adaptive_batches is not None:
        tensors |= {f"batches.{name}": tensor for name, tensor in objective.adaptive_batches.state_dict().items()}
    return tensors


def _leave_out_sums(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors without the gradient sums of adaptive batches, which hold only for one node's samples."""
    return {name: tensor for name, tensor in tensors.items() if not name.startswith("batches.sums.")}


def _restore_objective(objective: Objective, tensors: Mapping[str, Tensor], batches_taken: int) -> None:
    """Copy tensors that `_list_objective_tensors` named into an objective, and set its position among the batches."""
    current = _get_untrained_tensors(objective.module)
    saved = _select_prefixed(tensors, "module.")
    current_kinds = {name: (tensor.shape, tensor.dtype) for name, tensor in current.items()}
    saved_kinds = {name: (tensor.shape, tensor.dtype) for name, tensor in saved.items()}
    if current_kinds != saved_kinds:
        raise ConfigError("the checkpoint is from a different model: its buffers have different names, shapes or types")
    if objective.sparsity is not None:
        for name, tensor in objective.sparsity.state.items():
            tensor.copy_(tensors[f"sparsity.{name}"])
    for name, tensor in current.items():
        tensor.detach().copy_(saved[name])
    objective.batches.taken = batches_taken
    if objective.adaptive_batches is not None:
        objective.adaptive_batches.load_state_dict(_select_prefixed(tensors, "batches."))


def _select_prefixed(tensors: Mapping[str, Tensor], prefix: str) -> dict[str, Tensor]:
    """Return the tensors whose names begin with `prefix`, by their names without the prefix."""
    return {name.removeprefix(prefix): tensor for name, tensor in tensors.items() if name.startswith(prefix)}


def _find_stored_names(module: nn.Module) -> dict[str, str] | None:
    """Return `Snapshot.names` for a module. Tied weights have several names, and are stored under the first."""
    stored = dict(module.named_parameters()) | dict(module.named_buffers())
    by_identity = {id(tensor): name for name, tensor in stored.items()}
    aliases = {name: by_identity.get(id(value), name) for name, value in module.state_dict(keep_vars=True).items()}
    names = {name: stored_name for name, stored_name in aliases.items() if stored_name in stored}
    return None if names.keys() == stored.keys() else names


def _get_untrained_tensors(module: nn.Module) -> dict[str, Tensor]:
    """Return a module's frozen parameters and buffers, by name."""
    frozen = {name: parameter for name, parameter in module.named_parameters() if not parameter.requires_grad}
    return frozen | dict(module.named_buffers())
