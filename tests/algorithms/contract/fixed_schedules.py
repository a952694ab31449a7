"""Streams with fixed schedules."""

from dataclasses import dataclass
from typing import Any

from decentral.algorithms.gossip.dsgd import DSGD
from decentral.interface.algorithm import Algorithm
from decentral.topology.topology import Topology
from tests.algorithms.contract.oracle_streams import Stream
from tests.algorithms.contract.problems import LAYOUTS
from tests.algorithms.contract.runs import sgd
from tests.topology.topologies import named

LR, LAYOUT = 0.05, LAYOUTS["one block"]


def build_method(topology: Topology, overlaps: bool = False, **options: Any) -> Algorithm:
    order: Any = "adapt-while-communicate" if overlaps else "adapt-then-combine"
    return DSGD(local=sgd(LR), order=order, mixer={"name": "scheduled-streams", **options}).for_topology(topology)


@dataclass(frozen=True)
class Schedule:
    """Streams of four nodes, and the options that they share with the oracle."""

    graph: str
    streams: list[Stream]
    options: dict[str, Any]

    def build(self) -> tuple[Algorithm, Topology]:
        topology, groups = named(self.graph, 4), [{"nodes": nodes, "bits": bits} for nodes, bits, _ in self.streams]
        return build_method(topology, groups=groups, **self.options), topology


def pace(fragment: int, fragments_per_step: float, delay: int, **options: Any) -> dict[str, Any]:
    return {"fragment": fragment, "fragments_per_step": fragments_per_step, "delay": delay, **options}


SCHEDULES = {
    "overlapping": Schedule(
        "complete", [([0, 1, 2], 16, 0), ([3], 16, 0), ([1, 2, 3], 4, 1)], pace(2, 0.75, 3, outer_momentum=0.5)
    ),
    "all": Schedule("complete", [([0, 1, 2, 3], 16, 0)], pace(1, 2, 4, outer_momentum=0.6, outer_lr=0.7)),
    "at once": Schedule("complete", [([0, 1, 2, 3], 2, 0)], pace(5, 3, 0, overlaps=True)),
    "edges": Schedule("path", [([0, 1], 8, 0), ([1, 2], 1, 1), ([2, 3], 16, 0)], pace(3, 1, 1, overlaps=True)),
}
