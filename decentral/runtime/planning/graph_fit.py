"""Fits a method to the user's graph, or finds the methods of the registry that fit it instead."""

import warnings
from contextlib import suppress
from pathlib import Path

import torch

from decentral.config import KeyPath, Transport
from decentral.config.options import method_section
from decentral.config.refusals import FittingMethods, UnfitGraphError
from decentral.config.registry import METHODS
from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.runtime.planning.method_loading import (
    bind_to_graph,
    build_algorithm,
    build_node_topology,
    check_healing_topology,
    check_survival,
    check_surviving_topology,
)
from decentral.topology.topology import Topology

TRIAL_OPTIONS = {"compression": "int8", "consensus_step": 0.5, "drop_after": 1000, "every_s": 1.0}
"""Values for options that have no default, and do not decide which graphs fit."""


def fit_graph(
    algorithm: Algorithm, graph: Topology, transport: Transport, at: KeyPath, *, warns: bool = True
) -> Topology:
    """Return the graph of nodes on which a method runs; see `build_node_topology`.

    Raises:
        UnfitGraphError: the method does not run on the graph; the error names the methods that do.
        ConfigError: the method does not run on a graph of groups of nodes; no other method would get that graph.
    """
    try:
        return _build_checked_graph(algorithm, graph, transport, at, warns)
    except ConfigError as error:
        if algorithm.group_size > 1:
            raise
        raise UnfitGraphError(str(error), error.at, find_fitting_methods(graph, transport)) from error


def find_fitting_methods(graph: Topology, transport: Transport) -> FittingMethods:
    """Try every method of the registry that uses a graph of nodes, with its default options and plain SGD."""
    names = []
    for name in METHODS:
        with suppress(ConfigError), warnings.catch_warnings(action="ignore"):
            algorithm = _build_default_method(name)
            if algorithm is None or not _keeps_to_graph(algorithm):
                continue
            check_survival(algorithm, transport, graph.nodes, name)
            if transport.survive:
                algorithm = algorithm.for_survival()
            bind_to_graph(algorithm, _build_checked_graph(algorithm, graph, transport, (), warns=False), ())
            names.append(name)
    return FittingMethods(graph.name, tuple(names))


def _keeps_to_graph(algorithm: Algorithm) -> bool:
    """Whether the vertices of the user's graph are the method's nodes, and its edges their links."""
    has_other_links = algorithm.centralized or algorithm.has_server or algorithm.links_all_nodes
    return not has_other_links and algorithm.group_size == 1


def _build_default_method(name: str) -> Algorithm | None:
    """Build a method from its name; return None if it needs a further choice, such as the method to wrap."""
    section_class = method_section(name)
    required = {key for key, field in section_class.model_fields.items() if field.is_required()} - {"name"}
    if not required <= TRIAL_OPTIONS.keys():
        return None
    section = section_class.model_validate({"name": name} | {key: TRIAL_OPTIONS[key] for key in required})
    return build_algorithm(section, TorchOptimizerFactory(torch.optim.SGD, {"lr": 0.1}), Path())


def _build_checked_graph(
    algorithm: Algorithm, graph: Topology, transport: Transport, at: KeyPath, warns: bool
) -> Topology:
    node_graph = build_node_topology(algorithm, graph, at, warns=warns)
    if transport.survive:
        check_surviving_topology(algorithm, node_graph, at)
    if transport.survive and transport.heal:
        check_healing_topology(node_graph, at)
    return node_graph
