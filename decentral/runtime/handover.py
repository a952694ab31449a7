"""The state that a node takes from a neighbor when it rejoins: model, local optimizer, round and shared state.

Shared state is what is registered under the same names at all nodes, such as a scheduler. The rest of a method's
`State` belongs to the neighbor's own edges, so it starts anew. The bytes are safetensors, with the structure of
`state_serialization` in their header: nothing that a neighbor sends becomes code.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, runtime_checkable

import numpy as np
from torch import Tensor

from decentral.errors import ConfigError
from decentral.interface.algorithm import State
from decentral.interface.optimizer import FlatOptimizer
from decentral.runtime.state_serialization import pack, read_bytes, unpack, write_bytes
from decentral.runtime.transport.groups.node_ranks import NodeRanks

UNTRAINED = "model"
"""Name of the shared state with a model's buffers and frozen parameters."""
OPTIMIZER = "optimizer"
"""Name of the shared state with an optimizer that is not part of the method's `State`."""
OF_EACH_RANK = (UNTRAINED, OPTIMIZER)
"""The shared state that each rank of a node takes from its counterpart. The first rank takes the rest for all."""
_INITIAL_X = "initial x"
_X = "state.x"
_STATE_OF_PARAMETER = re.compile(r".*\.state\.\d+\.")  # torch's optimizers number their parameters


@runtime_checkable
class Stateful(Protocol):
    """Anything with a state dict, such as a scheduler."""

    def state_dict(self) -> Mapping[str, Any]: ...
    def load_state_dict(self, state_dict: Any, /) -> Any: ...


@dataclass(frozen=True)
class Handover:
    """A node's model and shared state, as a JSON document and the tensors that it names."""

    document: dict[str, Any]
    tensors: Mapping[str, Tensor]

    @classmethod
    def build(
        cls,
        state: State,
        initial_x: Tensor | None,
        round: int,
        origin: int,
        elapsed_s: float,
        shared: Mapping[str, Stateful],
    ) -> "Handover":
        """Build the handover of a node between two steps. Its tensors share the node's memory.

        Args:
            initial_x: `(d,)`, the model that the method started from; None if the method does not need it.
            origin: the round in which the method last started anew.
            elapsed_s: the seconds for which the node has trained.
            shared: the holders of the shared state, by name.
        """
        model_tree, tensors = pack(_select_model(state), "state")
        document = {"model": model_tree, "progress": [round, origin, elapsed_s], "shared": {}}
        for name, holder in shared.items():
            tree, shared_tensors = pack_shared(name, holder, state.x)
            document["shared"][name] = tree
            tensors |= shared_tensors
        return cls(document, tensors if initial_x is None else tensors | {_INITIAL_X: initial_x})

    def list_constants(self) -> list[str]:
        """Return the names of the tensors that steps do not change, which a node that rejoins may have already."""
        return [name for name in self.tensors if name == _INITIAL_X or name.startswith(f"shared.{UNTRAINED}.")]

    def list_separable(self) -> list[list[str]]:
        """Return groups of tensor names. A group must come from one step of one neighbor; different groups need not.

        One group is the model. Each other group is the optimizer's state of one parameter: Adam's first moment must not
        meet a second moment that has not seen the same gradients. If the handover holds only a module's weights, and no
        flat model, each tensor is a group.
        """
        groups = defaultdict(list)
        for name in self.tensors:
            if match := _STATE_OF_PARAMETER.match(name):
                groups[match[0]].append(name)
        return [[_X], *groups.values()] if _X in self.tensors else [[name] for name in self.tensors]

    def to_bytes(self) -> bytes:
        """Return the document and all tensors as bytes, to be sent to another process."""
        return write_bytes(self.document, self.tensors)

    @classmethod
    def from_bytes(cls, content: bytes) -> "Handover":
        """Read what `to_bytes` returned."""
        return cls(*read_bytes(content))

    def with_first_ranks_state(self, ranks: NodeRanks, names: Collection[str]) -> "Handover":
        """Return a copy with the progress and the node-wide shared state that the node's first rank has received.

        All ranks of a node call this together. Shared state is node-wide unless it is in `OF_EACH_RANK`.

        Args:
            names: the names of the shared state that this rank has registered.
        """
        per_rank = tuple(f"shared.{name}." for name in OF_EACH_RANK)
        node_wide = [name for name in self.tensors if name.startswith("shared.") and not name.startswith(per_rank)]
        content = write_bytes(self.document, {name: self.tensors[name] for name in node_wide})
        first_document, first_tensors = read_bytes(ranks.broadcast_bytes("its return to the job", content))
        first_shared = {name: tree for name, tree in first_document["shared"].items() if name in names}
        changes = {"progress": first_document["progress"], "shared": first_shared | self.document["shared"]}
        return Handover(self.document | changes, {**self.tensors, **first_tensors})

    def read_initial_x(self, own: Tensor) -> Tensor:
        """Return the neighbor's initial model `(d,)`, or this node's `own` if the neighbor has sent none."""
        return self.tensors.get(_INITIAL_X, own).to(own.device)

    def restore(self, state: State, shared: Mapping[str, Stateful]) -> tuple[int, int, float]:
        """Load this handover into a new State and the shared state; return the neighbor's round, origin and seconds.

        Raises:
            ConfigError: the neighbor shares other state than this node.
        """
        trees = self.document["shared"]
        if shared.keys() != trees.keys():
            raise ConfigError(
                f"found the shared state {sorted(shared)} on a rejoining node, but {sorted(trees)} on its neighbor; "
                "register the same objects on every rank, before the first step"
            )
        unpack(self.document["model"], self.tensors, _select_model(state))
        for name, holder in shared.items():
            saved = unpack(trees[name], self.tensors, None, state.x.device)
            holder.load_state_dict(_restore_types(saved, holder.state_dict()))
        round, origin, elapsed_s = self.document["progress"]
        return round, origin, elapsed_s


def pack_shared(name: str, holder: Stateful, x: Tensor) -> tuple[Any, dict[str, Tensor]]:
    """Return the JSON tree and the tensors of a holder's state dict. Of the model `x`, only the device is used.

    Raises:
        ConfigError: the state dict holds a value that cannot be sent.
    """
    return pack(to_plain(holder.state_dict()), f"shared.{name}", x.device)


def _select_model(state: State) -> State:
    """Return model and local optimizer of a State; a user's own optimizer is among the shared state instead."""
    local: Any = state.local if isinstance(state.local, FlatOptimizer) else None
    return State(state.x, local)


def to_plain(value: Any) -> Any:
    """Replace containers and NumPy's numbers by Python's own, such as the Counter of a MultiStepLR by a dict."""
    if isinstance(value, Mapping):
        return {key: to_plain(item) for key, item in value.items()}
    if isinstance(value, list):
        return [to_plain(item) for item in value]
    if isinstance(value, tuple):
        return tuple(to_plain(item) for item in value)
    return value.item() if isinstance(value, np.generic) else value


def _restore_types(value: Any, like: Any) -> Any:
    """Undo `to_plain`: give the containers in `value` the classes of their counterparts in `like`."""
    if isinstance(value, dict) and isinstance(like, dict):
        restored = like.copy()
        restored.clear()
        for key, item in value.items():
            restored[key] = _restore_types(item, like.get(key))
        return restored
    if isinstance(value, list | tuple) and isinstance(like, list | tuple) and len(value) == len(like):
        items = map(_restore_types, value, like)
        build = getattr(like, "_make", type(like))  # a named tuple is built from an iterable by `_make`
        return build(items)
    return value


class Return(NamedTuple):
    """How a node rejoins: the round that it goes on with, and the snapshot of a neighbor."""

    round: int
    snapshot: Handover | None  # None if the node has only skipped rounds, and keeps its own state
    keeps_model: bool = False  # whether it has trained in another part of the graph, whose progress is to be mixed in
