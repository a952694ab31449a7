"""The baselines of a comparison in which the graph is the network.

DDP's ring needs links that a graph may lack. `tree-allreduce` in 16 bits has DDP's result on the graph's own edges, and
so takes its place. In 4 bits it is faster where bandwidth is the limit, and so is a default baseline too.
"""

import warnings

from decentral.config import Algorithm, Experiment, Method, Topology
from decentral.config.networks import LinkSettings
from decentral.config.options import method_section
from decentral.config.resolved_methods import label_words
from decentral.config.topology import LISTED_EDGES
from decentral.errors import Notice
from decentral.experiment.preparation.privacy_leaks import protects_own_data
from decentral.topology.network_graph import name_network, read_graph_links

TREES = "tree-allreduce"
DDP_BITS = 16


def select_network(experiment: Experiment, *, simulated: bool) -> LinkSettings | None:
    """Return the section that describes the network of a run; None if it has the machine's own, or no time."""
    return experiment.clock if simulated else experiment.transport.emulate


def choose_baselines(experiment: Experiment, *, simulated: bool) -> Experiment:
    """Return the experiment with the baselines for its network; it is unchanged unless that network is a graph.

    The user's own data with a privacy budget gets no default baselines, whose models would not be private.

    Raises:
        ConfigError: the network is invalid.
    """
    if "baselines" not in experiment.model_fields_set and protects_own_data(experiment):
        return experiment.model_copy(update={"baselines": []})
    section = select_network(experiment, simulated=simulated)
    table = None if section is None else read_graph_links(section, experiment.nodes, experiment.folder)
    if section is None or table is None:
        return experiment
    # As a list, the network's edges are undirected and fixed, whatever the experiment's topology is.
    listed = {"edges": [*map(list, table.list_edges())], "label": name_network(section)[:60]}
    edges = Topology.model_validate({"name": LISTED_EDGES, **listed})
    entries = [*experiment.baselines]
    labels = {experiment.label, *(entry.label for entry in (*experiment.compare, *entries))}

    def use_trees(entry: Method, **options: object) -> Method:
        trees = method_section(TREES).model_validate({"name": TREES, **options})
        trees._path = (entry.algorithm or experiment.algorithm).path
        plain_label = " ".join(filter(None, label_words(trees, "")))  # without the graph, which all methods have
        label = entry.label or (None if plain_label in labels else plain_label)
        labels.add(label)
        return entry.model_copy(update={"label": label, "algorithm": trees, "topology": edges})

    for index, entry in enumerate(entries):
        ddp = entry.algorithm or experiment.algorithm
        if ddp.name == "ddp" and ddp.compression != "low-rank" and entry.nodes != 1:  # PowerSGD stays, and is routed
            options = ddp.model_dump(include={"every", "bucket_mb"}, exclude_defaults=True)
            entries[index] = use_trees(entry, bits=DDP_BITS, **options)
    if "baselines" not in experiment.model_fields_set:
        entries.append(use_trees(Method()))
    elif entries != experiment.baselines:
        text = f"the graph is the network, so {TREES} in {DDP_BITS} bits replaces the baseline ddp"
        warnings.warn(text, Notice, stacklevel=2)
    return experiment.model_copy(update={"baselines": entries})


def stands_for_ddp(algorithm: Algorithm) -> bool:
    """Whether a baseline is the one that takes DDP's place where the graph is the network."""
    return algorithm.name == TREES and algorithm.bits == DDP_BITS
