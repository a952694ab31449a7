"""Checks that a method, its optimizer, its graph and the transport fit each other, for experiments and for `wrap`.

`plan_node` needs no model, so that a mistake is found before any data is loaded. What depends on the model or on its
device is a method of the plan.
"""

import warnings
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from typing import Any, cast

import torch
from torch import Tensor

from decentral.config import KeyPath, Transport
from decentral.errors import ConfigError, MethodNotice, find_stack_level
from decentral.interface.absence import IntermittentPeer
from decentral.interface.algorithm import Algorithm
from decentral.interface.peer import Layout, Peer
from decentral.runtime import pieces
from decentral.runtime.batch_agreement import is_size
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.driver_building import build_driver
from decentral.runtime.launch.world import World
from decentral.runtime.planning.graph_fit import fit_graph
from decentral.runtime.planning.method_loading import (
    bind_to_graph,
    check_optimizer,
    check_survival,
    count_vertices,
    has_declared_bytes,
)
from decentral.runtime.planning.method_trial import try_method
from decentral.runtime.timeline import Timeline
from decentral.runtime.transport.frames import HEADER_BYTES, payload_bytes
from decentral.topology.mixing import Row
from decentral.topology.schedule import CACHED_MATRICES
from decentral.topology.topology import Topology

PUSH_OVERHEAD_BYTES = 1 << 12
"""Bytes of a push besides the model: its header, and weights."""
DECLARED_BYTES_NOTICE = (
    "the compressor's bytes are declared: they count in results, in virtual time and on emulated links, but real links "
    "carry the whole vector"
)


@dataclass(frozen=True)
class MethodKeys:
    """For error messages: a method's name, and the key paths at which the user has chosen it and its parts."""

    name: str
    algorithm: KeyPath = ("algorithm",)
    optimizer: KeyPath = ("optimizer",)
    topology: KeyPath = ("topology",)


@dataclass(frozen=True, eq=False)
class NodePlan:
    """A method and its graph, adapted to each other; the same on all nodes.

    Args:
        algorithm: bound to the graph.
        topology: graph of the nodes; None if they have no neighbors.
        survives: whether the run goes on when nodes fail.
        original_topology: the user's graph, if `topology` is derived from it: by expanding groups, or D2's (I+W)/2.
        notes: how the method differs from its paper, or changes the optimizer.
    """

    algorithm: Algorithm
    topology: Topology | None
    nodes: int
    keys: MethodKeys
    seed: int = 0
    survives: bool = False
    original_topology: Topology | None = None
    notes: tuple[str, ...] = ()

    @property
    def is_asynchronous(self) -> bool:
        """Whether nodes step at their own pace."""
        return self.algorithm.is_asynchronous

    @property
    def has_server(self) -> bool:
        """Whether node 0 serves all others, in rounds or as a parameter server."""
        return self.algorithm.has_server or self.algorithm.has_idle_hub

    @property
    def mixed_graph(self) -> Topology | None:
        """The graph on which different models mix: the graph of groups if nodes form groups, or else `topology`."""
        return self.original_topology if self.algorithm.group_size > 1 else self.topology

    @property
    def linked_graph(self) -> Topology | None:
        """The graph whose edges the driver links. Trees have links of their own, unless they must survive failures."""
        if self.survives and self.algorithm.sums_along_trees:
            graph = cast(Any, self.algorithm).get_routes(self.nodes).graph
            return Topology.static("trees", graph, "metropolis")
        return self.topology

    def has_nccl_exchanges(self, transport: Transport) -> bool:
        """Whether NCCL would link neighbors on GPUs; its links carry only messages that both ends expect."""
        method = self.algorithm
        if not method.prefers_nccl and transport.name != "nccl":
            return False
        uses_links = method.communicates and (method.has_server or not method.centralized)
        return uses_links and not method.is_asynchronous and not method.sends_messages

    def build_peer(self, node: int, layout: Layout, samples: float = 1.0) -> Peer:
        """Build the peer through which the algorithm reaches a node's gradients and neighbors.

        Args:
            samples: the node's number of training samples, divided by the mean over all nodes.
        """
        topology = self.topology
        static = topology is None or topology.schedule.period == 1

        @lru_cache(CACHED_MATRICES)  # a node needs its row several times in a step
        def row(turn: int) -> Row:
            return topology.row(node, turn) if topology else Row(node, {node: 1.0}, ())

        rows = (lambda turn: row(0)) if static else row  # noqa: ARG005  every turn is alike
        build: Callable[..., Peer] = Peer
        if topology and topology.participation and not self.algorithm.has_server:
            build = partial(IntermittentPeer, schedule=topology.schedule, participation=topology.participation)
            static = False
        static = static and not self.survives
        return build(node, self.nodes, rows, layout, self.seed, static=static, samples=samples, survives=self.survives)

    def try_method(
        self, x: Tensor, layout: Layout, is_optimizer_given: bool, samples: Callable[[int], float] = lambda _: 1.0
    ) -> str | None:
        """Simulate a few rounds of the user's own method from the model `x: (d,)`; see `method_trial.try_method`."""
        # All nodes take part: in a trial's few rounds, a draw may never include two neighbors.
        plan = replace(self, topology=self.topology and replace(self.topology, participation=None))
        return try_method(
            self.algorithm, lambda n: plan.build_peer(n, layout, samples(n)), self.nodes, x, is_optimizer_given
        )

    def has_nccl_links(self, transport: Transport, device_name: str) -> bool:
        """Whether nodes on a device would have a communicator of NCCL for their links."""
        is_on_gpus = device_name.startswith("cuda") and transport.name in ("auto", "nccl")
        return is_on_gpus and not transport.survive and self.topology is not None and self.has_nccl_exchanges(transport)

    def check_transport(self, transport: Transport) -> None:
        """Check that real processes can use a transport; simulated nodes need not.

        Raises:
            ConfigError: the transport is NCCL and cannot carry the messages.
        """
        if self.is_asynchronous and transport.name == "nccl":
            problem = (
                "its nodes do not wait for each other, but NCCL needs both ends of a link at once; use transport: "
                "gloo, or auto"
            )
            raise ConfigError(f"{self.keys.name} is asynchronous: {problem}", (*transport.path, "name"))
        if self.algorithm.sends_messages and transport.name == "nccl":
            raise ConfigError(
                f"{self.keys.name} waits for a message from any neighbor, but NCCL receives only from a specified "
                "rank; use transport: auto, or route: seeded in `algorithm:`",
                (*transport.path, "name"),
            )

    def estimate_frame_bytes(self, x: Tensor) -> int:
        """Return the initial size of the receives that links post a round ahead; 0 if they cannot post any.

        The size is a header plus the model `x: (d,)`, or a header alone if the model may not be sent whole. A link
        enlarges its receives when a frame needs it. That saves a dry run, for which torch would import its compiler.
        """
        algorithm = self.algorithm
        if self.topology is None or algorithm.is_asynchronous or algorithm.model_walks:
            return 0
        compression = getattr(algorithm, "compression", None)
        is_compressed = getattr(compression, "name", compression) not in (None, "none")
        is_whole = algorithm.sends_whole_model and not is_compressed and x.nbytes <= pieces.LARGE_BYTES
        return HEADER_BYTES + (payload_bytes((x,)) if is_whole else 0)

    def connect(
        self,
        world: World,
        x: Tensor,
        layout: Layout,
        *,
        experiment_digest: int,
        run_index: int,
        sent_dtype: torch.dtype | None = None,
        timeline: Timeline | None = None,
    ) -> RankDriver:
        """Link this rank to its neighbors and return its driver; a rank that comes to a running job waits for nobody.

        Args:
            x: `(d,)`, gives only size and dtype of the model, the same on all ranks; it may be a meta tensor.
            experiment_digest: 64 bits, by which frames of another experiment are refused.
            run_index: number of the run in this job; no two runs share one.
            sent_dtype: to which the model is rounded in messages; that of `x` by default.
            timeline: records the use of the links, if given.
        """
        x = torch.empty(x.shape, dtype=x.dtype, device="meta")
        frame_bytes = self.estimate_frame_bytes(torch.empty(x.shape, dtype=sent_dtype or x.dtype, device="meta"))
        if world.pacer is not None:
            world.pacer.begin_run(has_server=self.has_server)
        driver = build_driver(
            world,
            self.linked_graph,
            experiment_digest,
            run_index,
            largest=frame_bytes,
            timeline=timeline,
            waits=not self.is_asynchronous,
            pushed=x.nbytes + PUSH_OVERHEAD_BYTES if self.is_asynchronous else 0,
            runs_free=self.is_asynchronous and self.algorithm.never_waits,
            has_exchanges=self.has_nccl_exchanges(world.transport),
            runs_ahead=self.algorithm.runs_ahead,
            has_one_model=self.algorithm.sums_along_trees,
        )
        if self.survives:
            algorithm = self.algorithm
            peer = self.build_peer(world.rank, layout)
            driver.neighbors.decode = lambda payload, round: (
                payload if is_size(payload) else algorithm.decode_payload(payload, x, replace(peer, round=round))
            )
        return driver


def plan_node(
    algorithm: Algorithm,
    nodes: int,
    transport: Transport,
    keys: MethodKeys,
    load_graph: Callable[[int], Topology] | None,
    *,
    seed: int = 0,
    finish_graph: Callable[[Topology | None], Topology | None] = lambda graph: graph,
    warns: bool = True,
) -> NodePlan:
    """Check a method against its optimizer, its graph and `transport.survive`, and bind it to them.

    Args:
        algorithm: with its local optimizer.
        load_graph: returns the user's graph on a number of vertices; None if the method does not use it.
        seed: random seed of the algorithm.
        finish_graph: adds to the graph of nodes what the user's graph does not say: a server, or who is present.
        warns: tell the user of what the method changes, such as the graph's mixing matrix.

    Raises:
        ConfigError: the parts do not fit each other.

    Example:
        >>> plan = plan_node(algorithm, 8, Transport(), MethodKeys("dsgd"), lambda vertices: ring)
        >>> state = plan.algorithm.init(x, plan.build_peer(0, layout))
    """
    optimizer_notice = check_optimizer(algorithm, keys.name, keys.optimizer)
    changes = algorithm.describe_changes(keys.name, max(nodes - len(transport.vacant), 1))
    additions = _describe_additions(algorithm, keys)
    declared = DECLARED_BYTES_NOTICE if has_declared_bytes(algorithm) else ""
    notes = tuple(filter(None, (optimizer_notice, changes, additions, declared)))
    if warns:
        for note in notes:
            warnings.warn(note, MethodNotice, stacklevel=find_stack_level())
    check_survival(algorithm, transport, nodes, keys.name)
    if transport.survive:
        algorithm = algorithm.for_survival()
    given_graph = graph = None
    if load_graph is not None:
        given_graph = load_graph(count_vertices(algorithm, nodes, keys.algorithm))
        graph = fit_graph(algorithm, given_graph, transport, keys.topology, warns=warns)
    original = None if graph is given_graph else given_graph
    graph = finish_graph(graph)
    algorithm = bind_to_graph(algorithm, graph, keys.algorithm)
    return NodePlan(algorithm, graph, nodes, keys, seed, transport.survive, original, notes)


def _describe_additions(algorithm: Algorithm, keys: MethodKeys) -> str:
    """Return a notice if the method has options that its paper lacks; empty otherwise."""
    method = algorithm.stepping_method
    added = " and ".join(method.list_additions(method))
    return f"no paper describes {keys.name} with {added}, so no proof covers it" if added else ""
