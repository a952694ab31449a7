"""Streaming DiLoCo: DiLoCo's outer step on one fragment of the model at a time, overlapped with training.

This is a centralized baseline for `streaming`: each fragment is averaged over all nodes, as in an all-reduce. Let z be
a fragment after its last outer step, s_i node i's snapshot of that fragment, gamma the outer learning rate and beta the
outer momentum:

    Delta = z - (1/n) sum_i s_i;   m+ = beta m + Delta;   z+ = z - gamma (Delta + beta m+);   x_i += z+ - s_i

The implementation is `streaming` with one group of all nodes and an unchanged optimizer. The outer step is linear, so
each node applies it to its own progress before the nodes average.

As in the paper, all nodes have the same weight, here up to `max_slowdown`.

Note: Unlike in the paper, nodes step asynchronously by default, keep all steps that they take while a fragment is in
flight, and need no coordinator.

Reference: Douillard et al. 2025 (arXiv:2501.18512), Algorithm 2, whose gamma and beta are the defaults.
"""

from dataclasses import dataclass, replace
from typing import Annotated, Any, ClassVar

import networkx as nx
from pydantic import Field

from decentral.algorithms.gossip.streaming_method import ALL_REDUCE, StreamingMethod
from decentral.config.options import Internal
from decentral.topology.topology import Topology


@dataclass(frozen=True, kw_only=True)
class StreamingDiLoCo(StreamingMethod):
    """Centralized baseline: Streaming DiLoCo (Douillard et al. 2025), which averages fragments during training."""

    links_all_nodes: ClassVar[bool] = True

    groups: Internal[str] = "cliques"
    outer_lr: Annotated[float, Field(gt=0)] = 0.4
    """gamma: learning rate of the outer step."""
    outer_momentum: Annotated[float, Field(ge=0, lt=1)] = 0.9
    """beta: Nesterov momentum of the outer step."""

    @classmethod
    def describe_groups(cls, options: Any, graph: str) -> str:  # noqa: ARG003
        return ALL_REDUCE

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        if len(graph.edges) == graph.nodes * (graph.nodes - 1) // 2:
            return graph if graph.plan is None else replace(graph, plan=None), ""
        complete = Topology.static("complete", nx.complete_graph(graph.nodes), "metropolis")
        return complete, (
            f"an all-reduce links all nodes, so Streaming DiLoCo is not restricted to the edges of {graph.name}"
        )
