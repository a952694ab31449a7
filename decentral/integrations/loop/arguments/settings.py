"""Builds the transport, the algorithm and the topology from the arguments of `decentral.init` and `decentral.wrap`.

Each argument is validated as the section of the same name in an experiment file, so scripts and files share their
names, bounds and error messages.
"""

import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import networkx as nx

from decentral.config.document import format_key_path
from decentral.config.loading import validate_sections
from decentral.config.registry import METHODS, class_of
from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm
from decentral.interface.optimizer import OptimizerFactory
from decentral.interface.plain_step import PlainStep
from decentral.runtime.launch.launchers.detection import is_first_rank
from decentral.runtime.planning.method_loading import build_algorithm, build_user_algorithm, check_mixing_weights
from decentral.runtime.transport.deadlines import PATIENCE_S
from decentral.topology import gallery
from decentral.topology.auto.plan import Plan
from decentral.topology.auto.request import AUTO, Request
from decentral.topology.builder import build_from_graph
from decentral.topology.node_labels import GraphOrTurns, list_turns
from decentral.topology.option_wording import rewrite_options_in_warnings
from decentral.topology.topology import Topology

if TYPE_CHECKING:
    from decentral.topology.trees.routes import Routes

SectionSpec = str | Mapping[str, Any]
"""A name, or a mapping with `name` and options, as in a section of an experiment file."""
PartSpec = SectionSpec | Callable[..., Any]
"""The same, or a user's function or class in place of the name."""


def resolve_transport(transport: SectionSpec | None, **shorthands: Any) -> Any:
    """Validate the argument `transport` of `decentral.init`, and return it as a section.

    Each keyword in `shorthands` that is not None replaces the transport's option of the same name.

    Raises:
        ConfigError: a name or an option is unknown, or a value is out of bounds.
    """
    given = {key: value for key, value in shorthands.items() if value is not None}
    patience = dict.fromkeys(("timeout_s", "connect_timeout_s"), PATIENCE_S)
    return validate_sections(transport={**patience, **_to_mapping(transport or {}), **given}).transport


@dataclass(frozen=True)
class PlainMethod:
    """A method that leaves the loop an ordinary PyTorch loop: with DDP, or with each node training alone.

    Args:
        name: that of a method with the trait `uses_torch_ddp`, or "none".
        options: the method's validated options; None for "none".
    """

    name: str
    options: Any = None

    def __str__(self) -> str:
        if self.options is None:
            return "training without messages"
        given = [f"{key}={getattr(self.options, key)}" for key in sorted(self.options.model_fields_set - {"name"})]
        return f"{self.options.method.__name__}({', '.join(given)})"

    def build(self, local: OptimizerFactory) -> Algorithm:
        """Build the algorithm that stands for this method, with `local` as its optimizer."""
        return PlainStep(local=local) if self.options is None else build_algorithm(self.options, local, Path())


def resolve_plain_method(algorithm: Any, compression: PartSpec | None) -> PlainMethod | None:
    """Return the `PlainMethod` if the argument `algorithm` of `wrap` is `none` or runs by DDP; otherwise None.

    Raises:
        ConfigError: an option is unknown or out of bounds.
    """
    options = _to_mapping(algorithm) | ({} if compression is None else {"compression": compression})
    name = options.get("name")
    if name == "none":
        if len(options) > 1:
            found = " and ".join(sorted(options.keys() - {"name"}))
            raise ConfigError(f"found {found} for algorithm 'none', which has no options")
        return PlainMethod("none")
    if not isinstance(name, str) or name not in METHODS or not class_of(name).uses_torch_ddp:
        return None
    with prefix_errors_with_key():
        return PlainMethod(name, validate_sections(algorithm=options).algorithm)


def resolve_algorithm(
    algorithm: SectionSpec | type[Algorithm], local: OptimizerFactory, compression: PartSpec | None = None
) -> Algorithm:
    """Build the algorithm from the argument of `wrap`: a name, a class, or a mapping whose `name` is either.

    Args:
        local: the optimizer with which the algorithm takes a node's own steps.
        compression: the value of the algorithm's option `compression`; None to leave the option out.

    Raises:
        ConfigError: the algorithm is unknown, cannot run in a user's loop, or does not accept the options.
    """
    options = _to_mapping(algorithm) | ({} if compression is None else {"compression": compression})
    name = options.get("name")
    with prefix_errors_with_key():
        if isinstance(name, Algorithm):
            kind = type(name).__name__
            raise ConfigError(
                f"found an instance of {kind}; give the class, {kind}, or a mapping with it as `name` and its options",
                ("algorithm",),
            )
        if isinstance(name, type):
            name = name.__qualname__
            kind = options.pop("name")
            return build_user_algorithm(kind, options, local, name, ("algorithm",))
        return build_algorithm(validate_sections(algorithm=options).algorithm, local, Path())


def resolve_topology(
    topology: SectionSpec | GraphOrTurns,
    nodes: int,
    algorithm: Algorithm | None,
    agree: Callable[[Request], Plan] = Request.plan,
    seed: int = 0,
) -> Topology:
    """Build the topology from the argument of `wrap`: a name, path or graph, or a mapping whose `name` is one of these.

    Args:
        algorithm: the method that will use the topology; None for a program, which gossips any tensors.
        agree: makes the plan of streams for the topology `auto`; by default without asking other ranks.
        seed: of the run, by which a graph with the option `seed: run` is drawn.

    Raises:
        ConfigError: the graph does not exist, is invalid or has another number of nodes, or an option is unknown or
            would be ignored by the algorithm.
    """
    options, turns, allowed_links = _take_graphs(topology)
    mixes = algorithm is None or algorithm.uses_weights
    with prefix_errors_with_key(), _silence_other_ranks():
        section = validate_sections(topology=options).topology
        if algorithm is not None:
            check_mixing_weights(algorithm, section, type(algorithm).__name__)
        # Agree outside of the context below, which holds a lock. Agreeing waits for the other ranks, and ranks that
        # are threads of this process would wait for that lock.
        plan = agree(gallery.read_request(section, nodes, Path(), allowed_links)) if section.name == AUTO else None
        with rewrite_options_in_warnings(_format_as_argument):
            if turns:
                return build_from_graph(turns, section, nodes, mixes=mixes)
            if nodes == 1 and plan is None:  # a ring of one node has no edges, and other graphs lack this size
                gallery.find(section.name, Path())
                return Topology.static(section.name, nx.empty_graph(1), "metropolis")
            return gallery.load(section, nodes, Path(), mixes=mixes, plan=plan, seed=seed)


def resolve_routes(topology: SectionSpec | GraphOrTurns, nodes: int, seed: int = 0) -> "Routes":
    """Return the edges and bandwidths for a tree all-reduce; the arguments are those of `resolve_topology`.

    Raises:
        ConfigError: as there, or the graph is directed or changes from round to round.
    """
    from decentral.topology.trees.reading import read_given_routes, read_routes

    options, turns, allowed_links = _take_graphs(topology)
    with prefix_errors_with_key(), _silence_other_ranks():
        section = validate_sections(topology=options).topology
        if turns:
            return read_given_routes(turns, section, nodes)
        return read_routes(gallery.apply_run_seed(section, seed), nodes, Path(), allowed_links)


def _take_graphs(topology: SectionSpec | GraphOrTurns) -> tuple[dict[str, Any], list[nx.Graph], nx.Graph | None]:
    """Split the argument `topology` into a section without graphs, the graphs of its turns, and the graph of `auto`."""
    options = _to_mapping(topology)
    graph = options.get("name")
    allowed_links = None
    if graph == AUTO and isinstance(options.get("graph"), nx.Graph):
        allowed_links = options.pop("graph")
    if turns := list_turns(graph):
        options["name"] = "graph"
    return options, turns, allowed_links


@contextmanager
def prefix_errors_with_key() -> Iterator[None]:
    """Prefix the message of a ConfigError within the context with its key path, such as `algorithm.every`, if any."""
    try:
        yield
    except ConfigError as error:
        if not error.at:
            raise
        raise ConfigError(f"{format_key_path(error.at)}: {error}") from error


@contextmanager
def _silence_other_ranks() -> Iterator[None]:
    """Ignore warnings within the context on all ranks but 0, since they would repeat those of rank 0."""
    if is_first_rank():
        yield
        return
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        yield


def _format_as_argument(key: str, value: str) -> str:
    """Format an option of the topology as an argument of `wrap`."""
    literal = {"true": "True", "false": "False"}.get(value, f'"{value}"')
    return f'topology={{"name": ..., "{key}": {literal}}}'


def _to_mapping(spec: Any) -> dict[str, Any]:
    """Return a section as a new dict; a value that is no mapping becomes the entry `name`."""
    return dict(spec) if isinstance(spec, Mapping) else {"name": spec}
