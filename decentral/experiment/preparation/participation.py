"""Applies an experiment's `participation` to a method and its graph, or says why the method needs all nodes.

With partial participation, only some nodes take part in a round. They are drawn at random, or a trace file says when
each node is available. `prepared_run.py` calls `adapt_method` first, and `add_participation` once the graph is built.
"""

import warnings
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, cast

import networkx as nx

from decentral.algorithms.hub.hub_method import HubMethod
from decentral.config import Experiment
from decentral.config.participation import Participation
from decentral.config.registry import METHODS, class_of
from decentral.config.resolved_methods import ResolvedMethod
from decentral.errors import ConfigError, Notice
from decentral.interface.algorithm import Algorithm
from decentral.interface.guarantees import Guarantee, Part, check_parts
from decentral.runtime.planning.method_loading import build_node_topology
from decentral.topology.participation import build_participation, count_drawn
from decentral.topology.schedule import AperiodicSchedule
from decentral.topology.topology import Topology


def adapt_method(algorithm: Algorithm, method: ResolvedMethod, experiment: Experiment) -> Algorithm:
    """Return the variant of an algorithm that allows absent nodes, or the algorithm itself if all nodes take part.

    Raises:
        ConfigError: the method or another setting needs all nodes.
    """
    section = method.participation
    name = method.algorithm.name
    if section is None:
        return algorithm
    if section.is_full:
        raise ConfigError("found every, but no node is ever absent; give a fraction below 1, or a trace", section.path)
    if experiment.transport.survive:
        raise _build_refusal(section, "transport.survive would mistake absent nodes for stragglers", "remove `survive`")
    if algorithm.has_idle_hub:
        return _limit_jobs(cast(HubMethod, algorithm), section, method, experiment.nodes - 1)
    algorithm = algorithm.for_absence()
    remedy = "use a method such as dsgd or fedavg, or give this one participation: 1"
    part = Part("participation", needs=Guarantee.ABSENCE, remedy=remedy, at=section.path)
    check_parts(part, algorithm.to_part(name))
    return algorithm


def _build_refusal(section: Participation, reason: str, remedy: str) -> ConfigError:
    problem = f"found {section.describe()}, but {reason}"
    return ConfigError(f"{problem}; {remedy}, or give this method participation: 1", section.path)


def _limit_jobs(algorithm: HubMethod, section: Participation, method: ResolvedMethod, clients: int) -> HubMethod:
    """Return an asynchronous hub method whose hub gives jobs to only a random fraction of its clients at a time."""
    options = method.algorithm
    if section.trace is not None or section.every is not None:
        raise _build_refusal(
            section,
            f"{options.name} has no synchronous rounds, which `trace` and `every` require",
            "give only a fraction",
        )
    if algorithm.concurrency is not None:
        raise _build_refusal(section, "concurrency also sets the number of work items", "remove concurrency")
    if algorithm.assign == "ready" and "assign" in options.model_fields_set:
        raise _build_refusal(section, "assign: ready keeps the same clients busy", "use random or shuffled")
    jobs = count_drawn(section, max(clients, 1))
    return replace(algorithm, concurrency=jobs, assign="shuffled" if algorithm.assign == "shuffled" else "random")


def build_server_graph(algorithm: Algorithm, name: str, experiment: Experiment) -> Topology:
    """Build the star that links the server, node 0, with its clients.

    Warns if the run ends between two exchanges with the server, so that the last local steps are wasted.

    Raises:
        ConfigError: the experiment has only one node.
    """
    if experiment.nodes < 2:
        raise ConfigError(f"found 1; {name} needs a server and another client: give 2 or more", ("nodes",))
    every = getattr(algorithm, "every", 1)
    if rest := experiment.rounds % every:
        unused = f"the local steps of the last {rest} of {experiment.rounds} rounds do not reach the server"
        warnings.warn(f"{unused}; set rounds to a multiple of every: {every}", Notice, stacklevel=2)
    return Topology.static("star", nx.star_graph(experiment.nodes - 1), "metropolis")


def add_participation(
    graph: Topology | None, algorithm: Algorithm, method: ResolvedMethod, experiment: Experiment, seed: int
) -> Topology | None:
    """Return the graph with the draws that decide which nodes take part in each round.

    The graph is returned unchanged if all nodes take part, or if an asynchronous hub draws the clients itself.

    Raises:
        ConfigError: the section is invalid, or the mean of the models would drift on this graph.
    """
    section = method.participation
    if section is None or graph is None or algorithm.has_idle_hub:
        return graph
    kind = graph.schedule.kind
    if kind != "symmetric" and algorithm.mixing != "column-stochastic":
        reason = f"the mixing matrix of {graph.name} is {kind}, so the averaged model would drift"
        raise _build_refusal(section, reason, "use undirected links or sgp")
    if kind == "symmetric" and graph.schedule.period == 1 and not algorithm.has_server:
        # Absent nodes make a static graph change over time. The result below is unused: the call only lets the
        # method warn of such a graph, or refuse it.
        changing = Topology(
            f"{graph.name} with participation", graph.graph, AperiodicSchedule(graph.schedule.matrix, kind)
        )
        build_node_topology(algorithm, changing, section.path)
    draws = build_participation(section, graph.nodes, getattr(algorithm, "every", 1), seed, experiment.folder)
    if unavailable := sorted(set(range(graph.nodes)).difference(*draws.available)):
        problem = f"{len(unavailable)} of {graph.nodes} nodes are never available (the first: {unavailable[0]})"
        warnings.warn(f"{section.trace}: {problem}, so their samples are not trained on", Notice, stacklevel=2)
    return replace(graph, participation=draws)


def has_server(experiment: Mapping[str, Any]) -> bool:
    """Return whether node 0 is a server for the other nodes, given the experiment's settings from a run folder."""
    name = experiment["algorithm"]["name"]
    if name in METHODS and class_of(name).has_server_if_absent:
        return not Participation.model_validate(experiment.get("participation") or {}).is_full
    return name in METHODS and class_of(name).has_server


def describe_participation(algorithm: Algorithm, graph: Topology | None) -> str | None:
    """Describe in one line which nodes take part, and what the predicted bytes then mean.

    Returns None if there is no server and all nodes take part.
    """
    if graph is None:
        return None
    is_served = algorithm.has_server
    draws = graph.participation
    if draws is None:
        return "node 0 is the parameter server" if is_served else None
    period = "each round" if draws.every == 1 else f"{draws.every} rounds at a time"
    rest = (
        "node 0 is their parameter server"
        if is_served
        else "the bytes are averaged over all rounds, and the spectral gap assumes that all nodes take part"
    )
    return f"{draws.mean_count:.4g} of {graph.nodes} nodes are drawn for {period}; {rest}"
