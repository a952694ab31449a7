"""Builds the algorithm that an experiment names, from the registry or from the user's code, and checks its topology."""

import warnings
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, cast

from decentral import config
from decentral.algorithms.gossip.own_rule import build_preset
from decentral.algorithms.mixers.mixer import Mixer
from decentral.algorithms.updates.update_rule import UpdateRule
from decentral.compression.building import find_own_code
from decentral.config import KeyPath
from decentral.config.section import list_own_parts
from decentral.config.user_code import allow_imports, call_user_function, import_function, validate_options
from decentral.errors import ConfigError, Notice, find_stack_level, locate_at
from decentral.interface.algorithm import Algorithm
from decentral.interface.guarantees import Guarantee, Part, check_parts
from decentral.interface.optimizer import OptimizerFactory
from decentral.runtime.launch.groups.transport_choice import check_surviving_transport
from decentral.runtime.planning.method_source_checks import check_declarations, find_undeclared_options
from decentral.topology.mixing_kind import check_mixing_kind
from decentral.topology.topology import Topology

UNEVEN_RATIO = 1.1
"""Ratio of the largest to the smallest number of samples of a node above which equal weighting is reported."""
EQUAL_WEIGHTING_NOTICE = (
    "nodes hold different numbers of training samples but have equal weights, so a sample of a small node weighs more; "
    "only fedavg, feddf, mime, mime-lite and curriculum weight nodes by their samples"
)
UNBIASED_METHODS = "async-sgd with assign: random or shuffled and a constant rule, or fedfix, has no such bias"


def build_algorithm(section: config.Algorithm, local: OptimizerFactory, folder: Path) -> Algorithm:
    """Build the algorithm of a config section; `folder` is where the user's own code is looked for.

    Raises:
        ConfigError: the class does not exist or is no algorithm, or does not accept the options.
    """
    if isinstance(section, config.OwnCode):
        kind = import_function(section.name, folder, section.path)
        return build_user_algorithm(kind, section.options, local, section.name, section.path)
    if list_own_parts(section):
        allow_imports(folder)
    build_inner = partial(build_algorithm, local=local, folder=folder)
    try:
        algorithm: Algorithm = section.method.from_section(section, local, build_inner)
    except ConfigError as error:
        raise ConfigError(str(error), error.at or section.path) from error
    return algorithm


def build_user_algorithm(
    kind: object, options: Mapping[str, Any], local: OptimizerFactory, name: str, at: KeyPath
) -> Algorithm:
    """Build an algorithm of the user's own class `kind`, a method or an update rule; `name` and `at` are for errors.

    Raises:
        ConfigError: the class is no algorithm, or does not accept the options.
    """
    if isinstance(kind, type) and issubclass(kind, UpdateRule):
        validate_options(kind, {key: value for key, value in options.items() if hasattr(kind, key)}, at)
        kind = build_preset(kind)
    if not (isinstance(kind, type) and issubclass(kind, Algorithm)):
        found = kind if isinstance(kind, type) else f"a {type(kind).__name__}"
        raise ConfigError(f"{name} is {found}; it must be a class that extends decentral.Algorithm", at)
    if kind.uses_torch_ddp:
        raise ConfigError(f"found the class {name}; torch's DDP can only be chosen by name: pass 'ddp'", at)
    check_declarations(kind)
    for option, remedy in find_undeclared_options(kind).items():
        if option in options or not hasattr(kind, option):
            raise ConfigError(f"{option} is not an option of {kind.__name__} yet; {remedy}", at)
    checked = validate_options(partial(kind, local=local), options, at)
    algorithm: Algorithm = call_user_function(kind, options={"local": local, **checked}, at=at)
    return algorithm


def is_user_algorithm(algorithm: Algorithm) -> bool:
    """Whether the method that takes the steps is of the user's own class, or has such a mixer."""
    return is_user_class(algorithm.stepping_method) or find_own_mixer(algorithm) is not None


def find_own_mixer(algorithm: Algorithm) -> Mixer | None:
    """Return the mixer of the method that takes the steps, if it is of the user's own class."""
    mixer = algorithm.stepping_method.chosen_mixer
    return mixer if isinstance(mixer, Mixer) and is_user_class(mixer) else None


def has_declared_bytes(algorithm: Algorithm) -> bool:
    """Whether the method's compressor is a plain function, which only declares the size of its messages."""
    section = getattr(algorithm.stepping_method, "compression", None)
    return isinstance(section, config.OwnCode) and not isinstance(find_own_code(section), type)


def is_user_class(part: object) -> bool:
    """Whether a method or a part of one is of a class outside this package."""
    return not type(part).__module__.startswith("decentral.")


def check_optimizer(algorithm: Algorithm, name: str, at: KeyPath) -> str:
    """Return the notice of `Algorithm.check_optimizer`; `at` is the optimizer's key path, for its errors."""
    with locate_at(at):
        return algorithm.check_optimizer(name)


def check_mixing_weights(algorithm: Algorithm, section: config.Topology, name: str) -> None:
    """Issue a notice if a topology's section sets weights that the method ignores; `name` is the method's.

    It is no error, since compared methods share one topology.
    """
    if algorithm.uses_weights:
        return
    reason = f"{name}, which uses no mixing weights"
    if algorithm.passes_tokens:
        reason = f"{name} with kernel: {cast(Any, algorithm).kernel}; only weighted uses it"
    for key, value in {"weights": section.weights, "scaling": section.scaling}.items():
        if value not in (None, "none"):
            warnings.warn(f"topology.{key} changes nothing for {reason}", Notice, stacklevel=find_stack_level())


def check_survival(algorithm: Algorithm, transport: config.Transport, nodes: int, name: str) -> None:
    """Raise ConfigError if `transport.survive` is set for a run that does not support it; `name` is the method's."""
    starting = transport.list_starting_nodes(nodes)
    if not transport.survive:
        return
    at = (*transport.path, "survive")
    remedy = "remove `survive`, or use a method such as tree-allreduce, streaming or dsgd"
    check_parts(Part("survive", needs=Guarantee.SURVIVAL, remedy=remedy, at=at), algorithm.to_part(name))
    check_surviving_transport(transport)
    if transport.heal:
        heal = Part("heal", needs=Guarantee.NEW_NEIGHBORS, remedy="remove `heal`", at=(*transport.path, "heal"))
        check_parts(heal, algorithm.to_part(name))
        if transport.partition == "stop":
            raise ConfigError(
                "`heal` conflicts with partition: stop, which stops the run before it can heal; remove one of the two",
                heal.at,
            )
    for key, is_set in {"restarts": transport.restarts > 0, "vacant": len(starting) < nodes}.items():
        if is_set and not algorithm.can_rejoin:
            raise ConfigError(
                f"{key} is set, but a node of {name} cannot rejoin; remove the setting", (*transport.path, key)
            )


def can_return(experiment: config.Experiment) -> bool:
    """Whether nodes of an experiment's own method can come to a running job; a user's method may rule that out."""
    section = experiment.algorithm
    is_own = isinstance(section, config.OwnCode)
    method = import_function(section.name, experiment.folder, section.path) if is_own else section.method
    return bool(getattr(method, "can_rejoin", True))


def check_surviving_topology(algorithm: Algorithm, graph: Topology | None, at: KeyPath) -> None:
    """Raise ConfigError if the mean of the models would drift once a node of this topology has failed."""
    if graph is None or not algorithm.uses_weights or algorithm.mixing == "column-stochastic":
        return
    if (kind := graph.schedule.kind) != "symmetric":
        raise ConfigError(
            f"the mixing matrix of {graph.name} is {kind}, so after a node fails the mean of the others would drift; "
            "transport.survive needs links in both directions, such as schedule: matchings, or sgp",
            at,
        )


def check_healing_topology(graph: Topology | None, at: KeyPath) -> None:
    """Raise ConfigError if the links that `transport.heal` adds could not take over the weights of lost neighbors."""
    if graph is not None and (graph.schedule.period != 1 or graph.schedule.kind != "symmetric"):
        raise ConfigError(
            f"{graph.name} changes from round to round, or has one-way links; transport.heal needs a fixed, "
            "undirected graph: remove `heal`",
            at,
        )


def list_data_differences(experiment: config.Experiment, is_split: bool) -> list[str]:
    """List why nodes may have different data; empty if all draw from one data set. `is_split`: it has its own split."""
    sections = experiment.partition, experiment.shift
    causes: list[str] = [section.name for section in sections if section and section.name != "iid"]
    return [*causes, "naturally partitioned"] if is_split else causes


def warn_of_bias(algorithm: Algorithm, causes: Sequence[str], name: str) -> None:
    """Warn if a hub method gives fast nodes more influence, and `list_data_differences` has found `causes`."""
    why = algorithm.describe_speed_bias()
    if why and causes:
        warnings.warn(
            f"{name} with {why}: the data is non-IID ({', '.join(causes)}), so the model will be biased toward the "
            f"data of fast nodes; {UNBIASED_METHODS}",
            stacklevel=find_stack_level(),
        )


def report_equal_weighting(algorithm: Algorithm, samples: Sequence[int]) -> None:
    """Report that a method weights nodes equally, if their numbers of training `samples` clearly differ."""
    if max(samples) > UNEVEN_RATIO * min(samples) and not algorithm.weighs_samples:
        warnings.warn(EQUAL_WEIGHTING_NOTICE, Notice, stacklevel=find_stack_level())


def count_vertices(algorithm: Algorithm, nodes: int, at: KeyPath) -> int:
    """Return the number of vertices of the algorithm's topology: one for each node, or for each group of nodes.

    Raises:
        ConfigError: the number of nodes is not a multiple of the group size.
    """
    size = algorithm.group_size
    if nodes % size:
        raise ConfigError(
            f"nodes: {nodes} cannot be split into groups of {size}; group must divide nodes", (*at, "group")
        )
    return nodes // size


def build_node_topology(algorithm: Algorithm, graph: Topology, at: KeyPath, *, warns: bool = True) -> Topology:
    """Return the graph of nodes for an algorithm's topology: the topology itself, or its groups expanded to nodes.

    Args:
        at: the topology's key path, for errors.
        warns: warn if the method uses another mixing matrix than the topology's.

    Raises:
        ConfigError: the algorithm does not work with such mixing matrices.
    """
    with locate_at(at):
        check_mixing_kind(graph, algorithm.mixing, type(algorithm).__name__)
    result = _call_hook(algorithm.adapt_topology, graph, at)
    match result:
        case (Topology() as adapted, str() as warning):
            if warning and warns:
                warnings.warn(warning, stacklevel=find_stack_level())
            return adapted
    name = f"{type(algorithm).__name__}.adapt_topology"
    raise ConfigError(f"{name} returned a {type(result).__name__}; required: a topology, and a warning or ''", at)


def bind_to_graph(algorithm: Algorithm, graph: Topology | None, at: KeyPath) -> Algorithm:
    """Return the algorithm configured for the graph of nodes; `at` is the algorithm's key path, for errors.

    Raises:
        ConfigError: the algorithm's options do not fit the graph.
    """
    if graph is None:
        return algorithm
    bound = _call_hook(algorithm.for_topology, graph, at)
    if not isinstance(bound, Algorithm):
        raise ConfigError(f"{type(algorithm).__name__}.for_topology returned {bound!r}; it must return a method", at)
    return bound


def _call_hook(hook: Callable[[Topology], Any], graph: Topology, at: KeyPath) -> Any:
    """Call a function of a method with the topology; errors of a user's function get one line."""
    try:
        if hook.__module__.startswith("decentral."):
            return hook(graph)
        return call_user_function(hook, graph, options={}, at=at)
    except ConfigError as error:
        raise ConfigError(str(error), error.at or at) from error
