"""Shrinks an experiment to its first nodes, for a compared method whose `nodes:` leaves the last nodes out."""

from math import inf
from typing import Any

from decentral.config import Experiment, Quadratics, TableFile
from decentral.config.networks import ALL_PAIRS
from decentral.errors import ConfigError
from decentral.topology.network_graph import read_graph_links


def keep_first_nodes(experiment: Experiment, count: int) -> Experiment:
    """Return a copy of an experiment with only its first `count` nodes, and without the settings of the others.

    Raises:
        ConfigError: the samples of the other nodes cannot go to the first ones.
    """
    if count == experiment.nodes > 1:
        return experiment
    data = experiment.data
    is_bound = isinstance(data, Quadratics) or (isinstance(data, TableFile) and data.is_local)
    if is_bound and count == 1 < experiment.nodes:
        problem = f"found a method on one node, but each node has its own part of {data.name}"
        raise ConfigError(f"{problem}; remove that method, or compare with `alone`", data.path)

    def cut(section: Any, key: str) -> dict[str, Any]:
        """Return the changes to a section's stragglers, and to its setting `key` if that is a list by node."""
        updates: dict[str, Any] = {}
        by_node = getattr(section, key)
        if isinstance(by_node, list):
            updates[key] = by_node[:count]
        updates["stragglers"] = [straggler for straggler in section.stragglers if straggler.node < count]
        return updates

    changes = cut(experiment, "batch_size") | {"nodes": count}
    if count == 1:
        changes["partition"] = None  # some partitions give a node only a part of the classes
    if (clock := experiment.clock) is not None:
        if count > 1 and read_graph_links(clock, experiment.nodes, experiment.folder):
            raise ConfigError(
                f"found a method on {count} of the {experiment.nodes} nodes of a graph that defines the network; run "
                "it on one node or on all nodes"
            )
        clock_changes = cut(clock, "gradient_s") | {"preset": None, "network": ALL_PAIRS}
        clock_changes["crashes"] = [crash for crash in clock.crashes if crash.node < count]
        clock_changes["links"] = [link for link in clock.links if max(link.between) < count]
        for key, matrix in clock.read_matrices(experiment.nodes, experiment.folder).items():
            clock_changes[key] = [["inf" if cell == inf else cell for cell in row[:count]] for row in matrix[:count]]
        changes["clock"] = clock.model_copy(update=clock_changes)
    smaller = experiment.model_copy(update=changes)
    smaller._plans = {}  # the plans of `topology: auto` were made for all nodes
    return smaller
