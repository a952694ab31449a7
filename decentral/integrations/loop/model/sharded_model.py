"""Models that FSDP2 divides over the ranks of a node. Each rank exchanges its shards with its counterparts elsewhere.

Mixing works on each number by itself, so nodes that mix their shards one by one have mixed the whole model. FSDP owns
the memory of the shards, so the flat vector is a copy of them, and both are brought up to date.
"""

from collections.abc import Sequence

from torch import Tensor, nn

from decentral.errors import ConfigError
from decentral.interface.peer import Layout
from decentral.runtime.parameter_views import ParameterCopies
from decentral.runtime.shards import count_parts, get_shard, is_sharded, list_copies, reshard


def check_shards(model: nn.Module, node_ranks: Sequence[int]) -> None:
    """Check that all parameters are divided over the ranks of this node, and over no others.

    Raises:
        ConfigError: a parameter is not.
    """
    own = set(node_ranks)
    for name, parameter in model.named_parameters():
        mesh = getattr(parameter, "device_mesh", None)
        if mesh is None:
            raise ConfigError(
                f"found parameter {name}, which is not divided over ranks, beside some that are; call fully_shard on "
                "the whole model before decentral.wrap"
            )
        if not (ranks := set(mesh.mesh.flatten().tolist())) <= own:
            raise ConfigError(
                f"parameter {name} is divided over ranks {min(ranks)} to {max(ranks)}; required: over ranks of one "
                f"node, here {min(own)} to {max(own)}; give fully_shard mesh=decentral.node_mesh()"
            )


def find_copies(parameters: Sequence[nn.Parameter], node_ranks: range) -> tuple[int, ...] | None:
    """Return the indices of the node's ranks that have the same numbers as this one, which is among them.

    Returns:
        None if that differs by parameter, as under tensor parallelism, or if the mesh lacks some of the ranks.
    """
    if not is_sharded(parameters[0]):
        return tuple(range(len(node_ranks)))
    found = {(list_copies(parameter), count_parts(parameter)) for parameter in parameters}
    ranks, parts = found.pop()
    is_even = not found and len(ranks) * parts == len(node_ranks)
    return tuple(rank - node_ranks.start for rank in ranks) if is_even else None


def refuse_copies(parameters: Sequence[nn.Parameter], layout: Layout, ranks_per_node: int, reason: str) -> None:
    """Raise ConfigError if several ranks would exchange the same numbers, and let them drift apart for some reason."""
    for parameter, block in zip(parameters, layout, strict=True):
        if (copies := ranks_per_node // count_parts(parameter)) > 1:
            raise ConfigError(
                f"found {copies} copies of parameter {block.name} in a node, which would drift apart, since {reason}; "
                "divide all parameters alike, with fully_shard over all ranks of a node, or use a method in rounds "
                "without `survive`, such as streaming with a `schedule`",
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
        self._copies = ParameterCopies([get_shard(parameter) for parameter in parameters], layout)
        self.vector: Tensor | None = None
        self._copied = (0, 0)  # version and address of the vector when the two were last equal

    def point_at(self, vector: Tensor) -> None:
        """Copy `vector: (d,)` to the shards, unless they are equal already."""
        if vector is self.vector and self._copied == _identify(vector):
            return
        self.vector = vector
        reshard(self._module)
        self._copies.write(vector)
        self._copied = _identify(vector)

    def read(self) -> None:
        """Copy the shards to the vector: torch does not tell of all changes by an optimizer or the user."""
        reshard(self._module)
        if self.vector is not None:
            self._copies.read(self.vector.data)  # which keeps the version of a vector that has been posted
            self._copied = _identify(self.vector)

    def adopt_moved(self) -> None:
        """Return None: a change of the shards' memory is FSDP's own."""


def _identify(vector: Tensor) -> tuple[int, int]:
    """Return what changes when a vector is written, or is moved by mixing."""
    return vector._version, vector.data_ptr()
