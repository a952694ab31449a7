"""One line for a script with torch's DistributedDataParallel: average gradients along spanning trees, in a few bits.

This module patches nothing in torch, and needs neither `decentral.init` nor `decentral.wrap`.
"""

import sys
from collections.abc import Callable, Mapping, Sequence
from itertools import count
from typing import TYPE_CHECKING, Any, Literal
from weakref import WeakKeyDictionary, finalize, ref

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from decentral.compression.trees.bit_choice import AUTO, BitSetting
from decentral.compression.trees.block_codes import FEWEST_BITS, TREE_CODES, has_code
from decentral.errors import ConfigError
from decentral.integrations.mistakes import entry_point
from decentral.integrations.unused_hook import UnusedHookWatch
from decentral.patches.ddp_internals import divides_by_active_ranks, find_owning_ddp, has_joined
from decentral.patches.lazy_dynamo import exclude_from_compilation
from decentral.patches.replaced_print import load_numba_despite_print
from decentral.runtime.trees.agreement import agree_on_packing, check_same_settings
from decentral.runtime.trees.average import TreeAverage, refuse_graph_capture
from decentral.runtime.trees.group_lanes import find_message_device, open_group_lanes
from decentral.runtime.trees.hook_memory import HookMemory
from decentral.runtime.trees.place import TreeRank
from decentral.topology.trees.routes import Routes

if TYPE_CHECKING:
    from collections.abc import Iterator

    from decentral.runtime.launch.world import World

PLAIN_ROUTES: dict[str, Callable[[int], Routes]] = {"complete": Routes.of_complete_graph, "ring": Routes.of_ring}
"""The names for which the first step need not wait for pydantic and scipy, which the gallery imports."""
_NUMBERS: "WeakKeyDictionary[Any, Iterator[int]]" = WeakKeyDictionary()
"""By process group, counts the states that have connected, which all ranks do in the same order."""


class TreeState:
    """The settings and state of `tree_hook`, for one `DistributedDataParallel` model.

    All ranks must pass the same settings. They connect to each other during the first backward pass. After a
    few steps, rank 0 logs what the hook gains, and `decentral.stats(state)` has the numbers.

    Gradients travel only along the graph's edges, but DDP's broadcasts of the initial model and the buffers do not, so
    all hosts must be able to reach each other.

    Args:
        topology: a connected undirected graph, in any form that `decentral.wrap` accepts. The spanning trees are chosen
            to fit the bandwidths in the edge attribute `rate`, or those that `"auto"` measures.
        bits: bits per gradient element in a message: 1, 2, 4 or 8; 16 for bfloat16; 32 for float32; or a fraction from
            0.1, which sends low-rank factors. Below 4 bits, error feedback takes 4 to 5 bytes per parameter on each
            rank. `"auto"` measures compute and network in the first steps, and takes the bits that should reach a loss
            soonest.
        ranks_per_node: how many consecutive ranks form one node of the graph, or `"host"` for all ranks of a host.
            Default: the value given to `decentral.init`; otherwise `"host"` if a NetworkX graph has one node per host;
            otherwise 1.
        process_group: the process group of the `DistributedDataParallel` model. Default: torch's default group.

    Raises:
        ConfigError: if an argument is invalid, or `decentral.init` was given `survive` or `emulate`. If no process
            group exists yet, the first backward pass raises it instead.

    Example:
        >>> state = decentral.TreeState("ring", bits=2)
        >>> state.state_dict()["step"]
        0
    """

    _nodes: tuple[Routes, int] | None

    @entry_point()
    def __init__(
        self,
        topology: Any = "complete",
        bits: BitSetting = 4,
        *,
        ranks_per_node: int | Literal["host"] | None = None,
        process_group: Any = None,
    ) -> None:
        if bits != AUTO and not has_code(bits):
            whole = ", ".join(map(str, TREE_CODES))
            raise ConfigError(
                f"found bits={bits!r}; required: a number from {FEWEST_BITS} to 1, one of {whole}, or auto"
            )
        self._reset(topology, bits, ranks_per_node, process_group)
        if dist.is_initialized():
            self._nodes = self._read_nodes()
        self._unused.warn_at_end_of(self)

    def _reset(self, topology: Any, bits: BitSetting, ranks_per_node: int | Literal["host"] | None, group: Any) -> None:
        self.topology = topology
        self.bits = bits
        self.ranks_per_node = ranks_per_node
        self.process_group = group
        self._needs_group = False
        self._memory = HookMemory()
        self._unused = UnusedHookWatch()
        self._nodes = None
        self._average: TreeAverage | None = None
        self._models: dict[Tensor, ref[DistributedDataParallel] | None] = {}  # by parameter; None if there is none
        self._join_factor: Tensor | None = None  # of the step under way

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state, with which a resumed run is bitwise identical. Call it between steps.

        Returns:
            A dict with `"step"`, the number of all-reduces so far, and `"errors"`, which below 4 bits has the error
            feedback of each parameter. The errors differ between ranks, so each rank saves its own, as
            `torch.distributed.checkpoint` does. With `bits="auto"`, `"bits"` has the choice.
        """
        return self._memory.save(self.bits)

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Load what `state_dict` returned for the same model, on all ranks or on some, between any two steps.

        The ranks agree on the step in the next backward pass. A rank takes only its own errors, and only if its node
        has as many ranks as before. A choice of `bits="auto"` is taken only before the first step.

        Raises:
            ConfigError: if the argument is not such a state.
        """
        self._memory.load(state_dict)

    def __getstate__(self) -> dict[str, Any]:
        """Leave the connections and the process group out of a copy, as DDP leaves out its own."""
        self._unused.dismiss()  # the copy may be used in its place
        return {
            "topology": self.topology,
            "bits": self.bits,
            "ranks_per_node": self.ranks_per_node,
            "_needs_group": self._needs_group or self.process_group not in (None, dist.group.WORLD),
            "saved": self.state_dict(),
        }

    def __setstate__(self, state: dict[str, Any]) -> None:
        self._reset(state["topology"], state["bits"], state["ranks_per_node"], None)
        self._needs_group = state["_needs_group"]
        if "saved" in state:
            self.load_state_dict(state["saved"])
        else:  # pickled by release 0.5
            errors = state["_memory"].copy_errors()
            self.load_state_dict({"step": state["_memory"].step, "errors": [errors[key] for key in sorted(errors)]})

    def _read_statistics(self) -> dict[str, int | float]:
        """See `decentral.stats`."""
        if self._average is None:
            self._unused.warn()
            return {"steps": 0, "bytes_sent": 0, "waited_s": 0.0}
        meter = self._average.meter
        bytes_sent, waited_s = meter.times.read_totals()
        return {"steps": meter.steps, "bytes_sent": bytes_sent, "waited_s": waited_s} | meter.read_statistics()

    def _average_bucket(self, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:  # type: ignore[name-defined]
        refuse_graph_capture()  # before anything that would fail in a capture with an error of its own
        gradient = bucket.buffer()
        parameters = bucket.parameters()
        average = self._find_average(gradient.device)
        model = self._find_model(parameters, average)
        if average.begins_step(bucket.index()):
            self._join_factor = self._compute_join_factor(model, gradient.device)
        if self._join_factor is not None:
            gradient.mul_(self._join_factor)
        if not gradient.is_sparse:
            self._memory.prepare_bucket(average.number_parameters(parameters), average.place.ranks_per_node)
        return average.average_bucket(bucket, self._memory.current)

    def _find_average(self, device: torch.device) -> TreeAverage:
        if self._average is None:
            self._unused.dismiss()
            self._average = self._connect(device)
        return self._average

    def _find_model(self, parameters: Sequence[Tensor], average: TreeAverage) -> DistributedDataParallel | None:
        """Return the DDP of a bucket. Its parameters are numbered in the model's order, which no bucket changes."""
        if parameters[0] in self._models:
            known = self._models[parameters[0]]
            if known is None:
                return None
            if (model := known()) is not None:
                return model
        model = find_owning_ddp(parameters[0], self)
        owned = parameters if model is None else [*model.parameters()]
        average.number_parameters(owned)
        if model is not None:
            average.bucket_bytes = model.bucket_bytes_cap
        self._models |= dict.fromkeys(owned, None if model is None else ref(model))
        return model

    def _compute_join_factor(self, model: DistributedDataParallel | None, device: torch.device) -> Tensor | None:
        """Return the ratio of all ranks to those that have not joined, if `Join` asks to divide by the latter."""
        if model is None or not divides_by_active_ranks(model):
            return None
        active = torch.full((), float(not has_joined()), dtype=torch.float32, device=device)
        dist.all_reduce(active, group=self.process_group)
        return dist.get_world_size(self.process_group) / active

    def _connect(self, device: torch.device) -> TreeAverage:
        """Agree with the other ranks on the trees, and open the lanes to the neighbors."""
        load_numba_despite_print()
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
        world = _find_world()
        if world is not None and world.transport.survive:
            raise ConfigError(
                "found a TreeState in a job with `survive`, but DDP and its hook need every rank; remove `survive`, or "
                'replace DDP by decentral.wrap(model, optimizer, algorithm="tree-allreduce")'
            )
        if world is not None and world.transport.emulate is not None:
            raise ConfigError(
                "found a TreeState in a job with `emulate`, which cannot slow DDP and its hook; remove `emulate`, or "
                'replace DDP by decentral.wrap(model, optimizer, algorithm="tree-allreduce")'
            )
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
        if isinstance(self.topology, str) and self.topology in PLAIN_ROUTES:
            return PLAIN_ROUTES[self.topology](nodes), ranks_per_node
        if _is_graph(self.topology):
            from decentral.topology.trees.graphs import read_graphs

            return read_graphs([self.topology], nodes, warns=dist.get_rank(self.process_group) == 0), ranks_per_node
        from decentral.integrations.loop.arguments.settings import resolve_routes

        return resolve_routes(self.topology, nodes), ranks_per_node

    def _count_ranks_per_node(self, ranks: int) -> int:
        has_fewer_nodes = _is_graph(self.topology) and len(self.topology) < ranks
        if self.ranks_per_node is None and (world := _find_world()) is not None:
            is_graph_of_ranks = _is_graph(self.topology) and not has_fewer_nodes
            if world.ranks.size > 1 and not is_graph_of_ranks:
                return world.ranks.size
        if self.ranks_per_node is None and not has_fewer_nodes:
            return 1
        from decentral.runtime.launch.launchers.detection import detect_launcher
        from decentral.runtime.launch.nodes.counting import count_ranks_per_node

        launched = detect_launcher()
        if self.ranks_per_node is not None:
            return count_ranks_per_node(self.ranks_per_node, launched)
        of_host = (launched and launched.local_size) or 1
        return of_host if len(self.topology) * of_host == ranks else 1


def _is_graph(topology: Any) -> bool:
    """Return whether a topology is a graph of networkx, which a script with such a graph has imported."""
    return "networkx" in sys.modules and isinstance(topology, sys.modules["networkx"].Graph)


def _find_world() -> "World | None":
    """Return the job of `decentral.init`, if the script has called that."""
    if "decentral.integrations.loop.job" not in sys.modules:
        return None
    from decentral.integrations.loop.job import get_session, has_session

    return get_session().world if has_session() else None


@exclude_from_compilation
def tree_hook(state: TreeState, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:  # type: ignore[name-defined]
    """A DDP communication hook that all-reduces quantized gradients along spanning trees of a graph.

    All ranks get a bitwise identical result: the mean of their gradients plus a zero-mean quantization error. Below 1
    bit, it is a low-rank part of that mean, whose rest follows in later steps.

    Args:
        state: the `TreeState` with the graph and the number of bits.
        bucket: the bucket of gradients, which DDP passes.

    Returns:
        A future that holds the averaged bucket.

    Raises:
        ConfigError: in the first backward pass, if the graph or the number of bits differs between ranks; and in the
            capture of a CUDA graph.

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
