"""Support for models that FSDP2 divides over a node's ranks, each of which mixes its shards with its counterparts.

Mixing works on each number by itself, so nodes that mix their shards one by one have mixed the whole model. FSDP owns
the memory of the shards, so the flat vector is a copy of them, and `ShardCopies` keeps the two equal. A rank's
counterparts are the ranks of the same index in the other nodes.
"""

from collections.abc import Sequence

from torch import Tensor, nn

from decentral.errors import ConfigError
from decentral.interface.peer import Layout
from decentral.runtime.parameter_views import ParameterCopies
from decentral.runtime.shards import count_parts, get_shard, is_sharded, list_copies, list_parts, reshard


def check_shards(model: nn.Module, node_ranks: Sequence[int], *, survives: bool) -> list[nn.Module]:
    """Raise ConfigError unless FSDP divides every parameter, and only over `node_ranks`, the ranks of this node.

    Returns:
        The modules of `fully_shard` if their mesh has the other nodes as replicas, as under HSDP; else nothing.
    """
    spans_nodes = set()
    for name, parameter in model.named_parameters():
        mesh = getattr(parameter, "device_mesh", None)
        if mesh is None:
            raise ConfigError(
                f"found parameter {name}, which is not sharded, although other parameters are; call fully_shard on the "
                "whole model before decentral.wrap"
            )
        ranks = set(mesh.mesh.flatten().tolist())
        is_within_node = ranks.issubset(node_ranks)
        spans_nodes.add(not is_within_node)
        is_replica = not survives and sorted(list_parts(parameter)) == [*node_ranks]
        if not (is_within_node or is_replica) or len(spans_nodes) > 1:
            replicas = "" if survives else ", or a mesh with one replica on each node"
            raise ConfigError(
                f"found parameter {name} in {count_parts(parameter)} shards on the ranks {min(ranks)} to {max(ranks)}; "
                f"required: the shards of all parameters on the ranks of one node, here {min(node_ranks)} to "
                f"{max(node_ranks)}; pass mesh=decentral.node_mesh() to fully_shard{replicas}"
            )
    return [module for module in model.modules() if hasattr(module, "reshard")] if True in spans_nodes else []


def find_copies(parameters: Sequence[nn.Parameter], node_ranks: range) -> tuple[int, ...] | None:
    """Find the ranks of this node that hold the same parameters, or the same shards, as this rank.

    Returns:
        Their indices within the node, this rank's included. None if those ranks differ from parameter to parameter,
        as under tensor parallelism, or if the mesh lacks some of the node's ranks.
    """
    if not is_sharded(parameters[0]):
        return tuple(range(len(node_ranks)))
    divisions = {(list_copies(parameter), count_parts(parameter)) for parameter in parameters}
    ranks, parts = divisions.pop()
    ranks = tuple(rank for rank in ranks if rank in node_ranks)  # a script's own mesh has the other nodes too
    is_even = not divisions and len(ranks) * parts == len(node_ranks)
    return tuple(rank - node_ranks.start for rank in ranks) if is_even else None


def refuse_copies(parameters: Sequence[nn.Parameter], layout: Layout, ranks_per_node: int, reason: str) -> None:
    """Raise ConfigError if several ranks of a node hold the same shard of a parameter.

    Call this function where each rank would exchange its copy by itself, and the copies could drift apart. `reason`
    tells the user why they could.
    """
    for parameter, block in zip(parameters, layout, strict=True):
        copies = ranks_per_node // count_parts(parameter)
        if copies > 1:
            raise ConfigError(
                f"found {copies} copies of parameter {block.name} in a node, which would drift apart, since {reason}; "
                "shard all parameters with fully_shard over all ranks of a node, or use a synchronous method without "
                "`survive`, such as streaming with a `schedule`",
                ("algorithm",),
            )


class ShardCopies:
    """Keeps a flat vector and the shards of parameters equal.

    Args:
        module: the parameters' module.
        layout: positions of the shards in the vector.
    """

    def __init__(self, module: nn.Module, parameters: Sequence[nn.Parameter], layout: Layout) -> None:
        self._module = module
        self._parameters = parameters
        self._layout = layout
        self.vector: Tensor | None = None
        self._copied = (0, 0)  # version and address of the vector when the two were last equal

    def point_at(self, vector: Tensor) -> None:
        """Copy `vector: (d,)` to the shards, unless they are equal already."""
        if vector is self.vector and self._copied == _identify(vector):
            return
        self.vector = vector
        reshard(self._module)
        self._find_shards().write(vector)
        self._copied = _identify(vector)

    def read(self) -> None:
        """Copy the shards to the vector, in any case: torch does not report all changes by an optimizer or the user."""
        reshard(self._module)
        if self.vector is not None:
            self._find_shards().read(self.vector.data)  # `data` keeps the version of a vector that is being sent
            self._copied = _identify(self.vector)

    def adopt_moved(self) -> None:
        """Do nothing, and report no moved parameter: each copy looks up where the shards are."""

    def _find_shards(self) -> ParameterCopies:
        """Return the present shards. They may get new memory in `model.to()`, a load, or the first forward pass."""
        return ParameterCopies([get_shard(parameter) for parameter in self._parameters], self._layout)


def _identify(vector: Tensor) -> tuple[int, int]:
    """Return a vector's version and address. A write changes the version, and mixing may change the address."""
    return vector._version, vector.data_ptr()
