"""Models that FSDP2 divides over the ranks of a node. Each rank exchanges its shards with its counterparts elsewhere.

Mixing works on each number by itself, so nodes that mix their shards one by one have mixed the whole model. FSDP owns
the memory of the shards, so the flat vector is a copy of them, and both are brought up to date.
"""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn

from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm
from decentral.interface.double_precision import find_widest_dtype
from decentral.interface.peer import Layout
from decentral.runtime.parameter_views import ParameterCopies
from decentral.runtime.shards import count_parts, get_shard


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
                f"found ranks_per_node={len(own)} and parameter {name}, which is not divided over ranks; call "
                "fully_shard on the whole model before decentral.wrap, or leave ranks_per_node out of decentral.init"
            )
        if not (ranks := set(mesh.mesh.flatten().tolist())) <= own:
            raise ConfigError(
                f"parameter {name} is divided over ranks {min(ranks)} to {max(ranks)}; required: over ranks of one "
                f"node, here {min(own)} to {max(own)}; make the mesh of the ranks of a node, or change ranks_per_node"
            )


def check_method_takes_shards(
    method: Algorithm, parameters: Sequence[nn.Parameter], layout: Layout, ranks_per_node: int
) -> None:
    """Check that each rank of a node can run a method on its own shards.

    Raises:
        ConfigError: the method needs whole parameters, or would part the ranks' steps or their copies of a parameter.
    """
    name = type(method).__name__
    if method.needs_whole_model:
        raise ConfigError(
            f"{name} with these options needs whole parameters, and this rank has parts; use another method or variant "
            "for models that are divided over ranks",
            ("algorithm",),
        )
    if method.works_on_request:
        raise ConfigError(
            f"with {name} a rank computes when a token or a job reaches it, but the ranks of a node must compute "
            "together; use a gossip method for models that are divided over ranks",
            ("algorithm",),
        )
    for parameter, block in zip(parameters, layout, strict=True):
        if method.is_asynchronous and (copies := ranks_per_node // count_parts(parameter)) > 1:
            raise ConfigError(
                f"found {copies} copies of parameter {block.name} in a node, which would drift apart, since {name} is "
                "asynchronous; divide the model over all ranks of a node with fully_shard, or use a method in rounds, "
                "such as streaming with a `schedule`",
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
        self._free_whole_parameters()
        self._copies.write(vector)
        self._copied = _identify(vector)

    def read(self) -> None:
        """Copy the shards to the vector: torch does not tell of all changes by an optimizer or the user."""
        self._free_whole_parameters()
        if self.vector is not None:
            self._copies.read(self.vector.data)  # which keeps the version of a vector that has been posted
            self._copied = _identify(self.vector)

    def adopt_moved(self) -> None:
        """Return None: a change of the shards' memory is FSDP's own."""

    def _free_whole_parameters(self) -> None:
        """Make FSDP gather the parameters again: it keeps those of the last layers after an evaluation."""
        for module in self._module.modules():
            if hasattr(module, "reshard"):
                module.reshard()  # type: ignore[operator]


class NormOverParts:
    """Computes norms of vectors that are divided over the ranks of a node as the parameters are.

    Args:
        parameters: in the order of the layout.
        ranks: number of ranks that share the model; all call the object together.
        sum_over_ranks: sums a tensor in place over them.
    """

    def __init__(
        self, parameters: Sequence[nn.Parameter], layout: Layout, ranks: int, sum_over_ranks: Callable[[Tensor], None]
    ) -> None:
        self._layout, self._sum = layout, sum_over_ranks
        shares = [count_parts(parameter) / ranks for parameter in parameters]  # other ranks have copies
        device = get_shard(parameters[0]).device
        self._shares = torch.tensor(shares, dtype=find_widest_dtype(device), device=device)

    def __call__(self, x: Tensor, dtype: torch.dtype | None = None) -> Tensor:
        """Return `||x||` as `()`, of which `x: (d,)` is this rank's part."""
        norms = torch._foreach_norm([block.of(x) for block in self._layout], dtype=dtype)
        square = torch.stack(norms).square().mul_(self._shares).sum()
        self._sum(square)
        return square.sqrt()


def _identify(vector: Tensor) -> tuple[int, int]:
    """Return what changes when a vector is written, or is moved by mixing."""
    return vector._version, vector.data_ptr()
