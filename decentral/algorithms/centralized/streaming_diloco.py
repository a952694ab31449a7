"""Streaming DiLoCo: DiLoCo's outer step, fragment by fragment, while training goes on; an all-reduce in pieces.

With z the fragment after its last outer step, and s_i node i's snapshot of it:

    Delta = z - (1/n) sum_i s_i;   m+ = beta m + Delta;   z+ = z - gamma (Delta + beta m+);   x_i += z+ - s_i

This is `streaming` with one group of all nodes, and with the optimizer as it is. The outer step is linear, so each node
takes it on its own way before the mean. Unlike in the paper, nodes step at their own speeds, keep all steps that they
make while a fragment is in flight, and need no coordinator.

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
    """Centralized baseline: Streaming DiLoCo (Douillard et al. 2025), an all-reduce in fragments behind the steps."""

    links_all_nodes: ClassVar[bool] = True

    groups: Internal[str] = "cliques"
    outer_lr: Annotated[float, Field(gt=0)] = 0.4
    """gamma: size of the outer steps."""
    outer_momentum: Annotated[float, Field(ge=0, lt=1)] = 0.9
    """beta: Nesterov momentum of the outer steps."""

    @classmethod
    def describe_groups(cls, options: Any, graph: str) -> str:  # noqa: ARG003
        return ALL_REDUCE

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        if len(graph.edges) == graph.nodes * (graph.nodes - 1) // 2:
            return graph if graph.plan is None else replace(graph, plan=None), ""
        complete = Topology.static("complete", nx.complete_graph(graph.nodes), "metropolis")
        return complete, f"an all-reduce links all nodes, so Streaming DiLoCo does not keep to {graph.name}"
