"""Applies an experiment's `participation` to a method and its graph, or says why the method needs all nodes."""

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
    """Return the form of a method in which nodes may be absent; the method itself if none are.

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
        raise _build_refusal(section, "transport.survive would take absent nodes for late ones", "leave survive out")
    if algorithm.has_idle_hub:
        return _limit_jobs(cast(HubMethod, algorithm), section, method, experiment.nodes - 1)
    algorithm = algorithm.for_absence()
    remedy = "use a method such as dsgd or fedavg, or give this one participation: 1"
    part = Part("participation", needs=Guarantee.ABSENCE, remedy=remedy, at=section.path)
    check_parts(part, algorithm.to_part(name))
    return algorithm


def _build_refusal(section: Participation, reason: str, remedy: str) -> ConfigError:
    found = f"found {section.describe()}, but {reason}"
    return ConfigError(f"{found}; {remedy}, or give this method participation: 1", section.path)


def _limit_jobs(algorithm: HubMethod, section: Participation, method: ResolvedMethod, clients: int) -> HubMethod:
    """Return the asynchronous method with jobs for a share of its clients at a time, which the hub draws."""
    options = method.algorithm
    if section.trace is not None or section.every is not None:
        raise _build_refusal(
            section, f"{options.name} has no common rounds for a trace or every", "give a fraction alone"
        )
    if algorithm.concurrency is not None:
        raise _build_refusal(section, "concurrency sets the number of jobs too", "leave it out")
    if algorithm.assign == "ready" and "assign" in options.model_fields_set:
        raise _build_refusal(section, "assign: ready keeps the same clients busy", "use random or shuffled")
    jobs = count_drawn(section, max(clients, 1))
    return replace(algorithm, concurrency=jobs, assign="shuffled" if algorithm.assign == "shuffled" else "random")


def build_server_graph(algorithm: Algorithm, name: str, experiment: Experiment) -> Topology:
    """Build the links between the server and its clients; raise ConfigError if there would be none."""
    if experiment.nodes < 2:
        raise ConfigError(f"found 1; {name} needs a server and another client: give 2 or more", ("nodes",))
    if rest := experiment.rounds % (every := getattr(algorithm, "every", 1)):
        unused = f"the local steps of the last {rest} of {experiment.rounds} rounds do not reach the server"
        warnings.warn(f"{unused}; give a multiple of every: {every}", Notice, stacklevel=2)
    return Topology.static("star", nx.star_graph(experiment.nodes - 1), "metropolis")


def add_participation(
    graph: Topology | None, algorithm: Algorithm, method: ResolvedMethod, experiment: Experiment, seed: int
) -> Topology | None:
    """Return the graph of nodes with the draws of a method in rounds.

    Raises:
        ConfigError: the section is invalid, or the mean of the models would drift on this graph.
    """
    section = method.participation
    if section is None or graph is None or algorithm.has_idle_hub:
        return graph
    kind = graph.schedule.kind
    if kind != "symmetric" and algorithm.mixing != "column-stochastic":
        reason = f"the mixing matrix of {graph.name} is {kind}, so the mean of the models would drift"
        raise _build_refusal(section, reason, "use undirected links or sgp")
    if kind == "symmetric" and graph.schedule.period == 1 and not algorithm.has_server:
        # For the method's warnings and refusals about graphs that change.
        changing = Topology(
            f"{graph.name} with participation", graph.graph, AperiodicSchedule(graph.schedule.matrix, kind)
        )
        build_node_topology(algorithm, changing, section.path)
    draws = build_participation(section, graph.nodes, getattr(algorithm, "every", 1), seed, experiment.folder)
    if never := sorted({*range(graph.nodes)}.difference(*draws.available)):
        found = f"{len(never)} of {graph.nodes} nodes are never available (the first: {never[0]})"
        warnings.warn(f"{section.trace}: {found}, so their samples are not trained on", Notice, stacklevel=2)
    return replace(graph, participation=draws)


def has_server(experiment: Mapping[str, Any]) -> bool:
    """Return whether node 0 serves the others in rounds, for an experiment as a run folder records it."""
    name = experiment["algorithm"]["name"]
    if name in METHODS and class_of(name).has_server_if_absent:
        return not Participation.model_validate(experiment.get("participation") or {}).is_full
    return name in METHODS and class_of(name).has_server


def describe_participation(algorithm: Algorithm, graph: Topology | None) -> str | None:
    """Describe who takes part and what the predicted bytes mean; None without a server and without draws."""
    if graph is None:
        return None
    is_served = algorithm.has_server
    draws = graph.participation
    if draws is None:
        return "node 0 serves all others" if is_served else None
    period = "each round" if draws.every == 1 else f"{draws.every} rounds at a time"
    rest = "node 0 serves them" if is_served else "the bytes are a mean over all rounds, the gap is that of all nodes"
    return f"{draws.mean_count:.4g} of {graph.nodes} nodes are drawn for {period}; {rest}"
