"""One line for a script with torch's DistributedDataParallel: average gradients along spanning trees, in a few bits.

This module patches nothing, and needs neither `decentral.init` nor `decentral.wrap`.
"""

import sys
from collections.abc import Mapping
from itertools import count
from typing import TYPE_CHECKING, Any, Literal
from weakref import WeakKeyDictionary, finalize

import networkx as nx
import torch
import torch.distributed as dist
from torch import Tensor

from decentral.compression.trees.block_codes import TREE_CODES
from decentral.compression.trees.memory import TreeMemory
from decentral.errors import ConfigError
from decentral.runtime.trees.agreement import agree_on_packing, check_same_settings
from decentral.runtime.trees.average import TreeAverage, TreeRank
from decentral.runtime.trees.group_lanes import find_message_device, open_group_lanes
from decentral.topology.trees.routes import Routes

if TYPE_CHECKING:
    from collections.abc import Iterator

_NUMBERS: "WeakKeyDictionary[Any, Iterator[int]]" = WeakKeyDictionary()
"""By process group, counts the states that have connected, which all ranks do in the same order."""


class TreeState:
    """The settings and state of `tree_hook`, for one `DistributedDataParallel` model.

    All ranks must pass the same settings. They connect to each other during the first backward pass.

    Gradients travel only along the edges of the graph. DDP's own collectives, which broadcast the initial model and the
    buffers, do not follow the graph, so the hosts must still be able to reach each other.

    Args:
        topology: a connected undirected graph, in any form that `decentral.wrap` accepts. The spanning trees are chosen
            to fit the bandwidths in the edge attribute `rate`, or those that `"auto"` measures.
        bits: bits per gradient element in a message: 1, 2, 4 or 8, or 16 for bfloat16, or 32 for float32. Below 4 bits,
            the hook uses error feedback, which takes 4 bytes per parameter on each rank.
        ranks_per_node: how many consecutive ranks form one node of the graph, or `"host"` for all ranks of a host.
            Default: the value given to `decentral.init`; otherwise `"host"` if a NetworkX graph has one node per host;
            otherwise 1.
        process_group: the process group of the `DistributedDataParallel` model. Default: torch's default group.

    Raises:
        ConfigError: if an argument is invalid. If no process group exists yet, the graph is checked in the first
            backward pass instead.

    Example:
        >>> state = decentral.TreeState("ring", bits=2)
        >>> state.state_dict()["step"]
        0
    """

    def __init__(
        self,
        topology: Any = "complete",
        bits: int = 4,
        *,
        ranks_per_node: int | Literal["host"] | None = None,
        process_group: Any = None,
    ) -> None:
        if type(bits) is not int or bits not in TREE_CODES:
            raise ConfigError(f"found bits={bits!r}; required: one of {', '.join(map(str, TREE_CODES))}")
        self.topology = topology
        self.bits = bits
        self.ranks_per_node = ranks_per_node
        self.process_group = process_group
        self._needs_group = False
        self._memory = TreeMemory()
        self._nodes: tuple[Routes, int] | None = None
        self._average: TreeAverage | None = None
        if dist.is_initialized():
            self._nodes = self._read_nodes()

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state, with which a resumed run is bitwise identical. Call it between steps.

        Returns:
            A dict with `"step"`, the number of all-reduces so far, and `"errors"`, which below 4 bits is a list with
            one error-feedback tensor per parameter. The errors differ between ranks, so each rank saves its own.
        """
        errors = self._memory.copy_errors()
        return {"step": self._memory.step, "errors": [errors[number] for number in sorted(errors)]}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Load the state that `state_dict` returned on this rank, for the same model and the same DDP arguments.

        Raises:
            ConfigError: if the argument is not such a state.
        """
        if not _is_saved_state(state_dict):
            raise ConfigError(
                "found something other than the state of a TreeState; required: the result of TreeState.state_dict()"
            )
        errors = {number: error.to(torch.float32, copy=True) for number, error in enumerate(state_dict["errors"])}
        self._memory = TreeMemory(int(state_dict["step"]), errors)

    def __getstate__(self) -> dict[str, Any]:
        """Leave the connections and the process group out of a copy, as DDP leaves out its own."""
        needs_group = self._needs_group or self.process_group not in (None, dist.group.WORLD)
        return vars(self) | {"process_group": None, "_needs_group": needs_group, "_nodes": None, "_average": None}

    def _average_bucket(self, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:  # type: ignore[name-defined]
        if self._average is None:
            self._average = self._connect(bucket.buffer().device)
        return self._average.average_bucket(bucket, self._memory)

    def _connect(self, device: torch.device) -> TreeAverage:
        """Agree with the other ranks on the trees, and open the lanes to the neighbors."""
        group: Any = self.process_group or dist.group.WORLD
        routes, ranks_per_node = self._nodes or self._read_nodes()
        message_device = find_message_device(group, device)
        check_same_settings(group, message_device, f"{self.bits} bits on {routes.describe()}")
        packing = agree_on_packing(group, message_device, routes, ranks_per_node)
        place = TreeRank(packing, group.rank(), ranks_per_node)
        lanes = open_group_lanes(group, place.list_neighbors(), device, next(_NUMBERS.setdefault(group, count())))
        finalize(self, lanes.close)
        return TreeAverage(place, self.bits, lanes)

    def _read_nodes(self) -> tuple[Routes, int]:
        """Return the routes among the nodes, and the number of ranks of each."""
        if self._needs_group and self.process_group is None:
            raise ConfigError(
                "found a copy of a TreeState for a subgroup, but process groups are not copied; set its "
                "`process_group` again"
            )
        ranks = dist.get_world_size(self.process_group)
        if ranks < 0:
            raise ConfigError(
                f"found a `process_group` without rank {dist.get_rank()}; required: the group of this rank's "
                "DistributedDataParallel"
            )
        ranks_per_node = self._count_ranks_per_node(ranks)
        if ranks % ranks_per_node:
            raise ConfigError(
                f"found ranks_per_node={ranks_per_node} for {ranks} ranks; required: a divisor of {ranks}"
            )
        nodes = ranks // ranks_per_node
        if isinstance(self.topology, str) and self.topology == "complete":
            return Routes.of_complete_graph(nodes), ranks_per_node
        if isinstance(self.topology, nx.Graph):
            from decentral.topology.trees.graphs import read_graphs

            return read_graphs([self.topology], nodes, warns=dist.get_rank(self.process_group) == 0), ranks_per_node
        from decentral.integrations.loop.arguments.settings import resolve_routes

        return resolve_routes(self.topology, nodes), ranks_per_node

    def _count_ranks_per_node(self, ranks: int) -> int:
        has_fewer_nodes = isinstance(self.topology, nx.Graph) and len(self.topology) < ranks
        if self.ranks_per_node is None and "decentral.integrations.loop.job" in sys.modules:
            from decentral.integrations.loop.job import get_session, has_session

            is_graph_of_ranks = isinstance(self.topology, nx.Graph) and not has_fewer_nodes
            if has_session() and get_session().world.ranks.size > 1 and not is_graph_of_ranks:
                return get_session().world.ranks.size
        if self.ranks_per_node is None and not has_fewer_nodes:
            return 1
        from decentral.runtime.launch.launchers.detection import detect_launcher
        from decentral.runtime.launch.nodes.counting import count_ranks_per_node

        launched = detect_launcher()
        if self.ranks_per_node is not None:
            return count_ranks_per_node(self.ranks_per_node, launched)
        of_host = (launched and launched.local_size) or 1
        return of_host if len(self.topology) * of_host == ranks else 1


def _is_saved_state(content: object) -> bool:
    if not isinstance(content, Mapping) or content.keys() != {"step", "errors"}:
        return False
    errors = content["errors"]
    are_tensors = isinstance(errors, list | tuple) and all(isinstance(error, Tensor) for error in errors)
    return are_tensors and isinstance(content["step"], int | Tensor)


def tree_hook(state: TreeState, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:  # type: ignore[name-defined]
    """A DDP communication hook that all-reduces quantized gradients along spanning trees of a graph.

    Register it with `model.register_comm_hook(decentral.TreeState(graph), decentral.tree_hook)`; the rest of the DDP
    script stays as it is. This is an all-reduce, not gossip: all ranks get a bitwise identical result, which is the
    mean of all ranks' gradients plus a zero-mean quantization error.

    Args:
        state: the `TreeState` with the graph and the number of bits.
        bucket: the bucket of gradients, which DDP passes.

    Returns:
        A future that holds the averaged bucket.

    Raises:
        ConfigError: in the first backward pass, if the graph or the number of bits differs between ranks.

    Example:
        >>> decentral.init()  # or torch.distributed.init_process_group
        >>> model = nn.parallel.DistributedDataParallel(model)
        >>> model.register_comm_hook(decentral.TreeState("ring"), decentral.tree_hook)
        >>> model(inputs).sum().backward()
    """
    if not isinstance(state, TreeState):
        raise ConfigError(f"found the state {state!r} for tree_hook; required: a TreeState, such as TreeState(graph)")
    if isinstance(bucket, tuple):
        raise ConfigError(
            "found single gradients in place of buckets, as under optimize_ddp='python_reducer'; tree_hook needs DDP's "
            "buckets: leave torch._dynamo.config.optimize_ddp at its default"
        )
    return state._average_bucket(bucket)
