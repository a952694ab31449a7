"""The gallery of topologies: one file is one graph. Built-in files are in `topologies/`, others are named by path.

A Python file defines `build(nodes, *, ...)`, whose keyword parameters are the options of the experiment's topology
section. It returns a networkx graph with any labels, or a list of graphs that apply in turn.
With `schedule(turn, nodes, *, ...)`,
which has the same options, each turn has the edges that this function returns: a graph, or (i, j) or (i, j, weight);
`build` then returns the graph of all edges that may occur. `WEIGHTS = "given"` declares that the edges carry their
weights. The file is executed as the user's own code; data files are only parsed. Their options are `directed` and
`decimal`, for edge lists that leave these open.

A graph of one size gives it as the default of `nodes`.
An option that is annotated as a Path is relative to the experiment. If each node of a graph has an attribute
`pos`, (x, y), drawings place it there.
"""

import ast
import inspect
import sys
from collections.abc import Callable, Mapping
from dataclasses import replace
from difflib import get_close_matches
from functools import cache
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import Any

import networkx as nx
from pydantic import ValidationError

from decentral import config
from decentral.config import KeyPath
from decentral.config.matrix_source import MatrixSource
from decentral.config.networks import Bandwidth, Decimal, Latency, Network, Preset
from decentral.config.shipped import find_shipped_folder
from decentral.config.signatures import read_signature
from decentral.config.text_spellings import DECIMAL_SIGNS
from decentral.config.topology import LISTED_EDGES
from decentral.config.user_code import allow_imports, call_user_function, describe_error, get_function, validate_options
from decentral.errors import ConfigError, locate_at, suggest_name
from decentral.topology.auto.plan import SUFFIXES as PLAN_SUFFIXES
from decentral.topology.auto.plan import Plan
from decentral.topology.auto.request import AUTO, Request
from decentral.topology.builder import build_topology
from decentral.topology.files.file_graph import FileGraph, Reading
from decentral.topology.files.formats import FORMATS, FORMATS_WITH_DIRECTED, explain_foreign_format, find_format
from decentral.topology.link_keys import take_link_keys
from decentral.topology.raw_topology import RawTopology, prepare_graphs
from decentral.topology.topology import Topology

SUFFIXES = (".py", *FORMATS)
RUN_SEED = "run"
"""Value of a graph's option `seed` that stands for the seed of the run."""


def load(
    section: config.Topology, nodes: int, folder: Path, *, mixes: bool = True, plan: Plan | None = None, seed: int = 0
) -> Topology:
    """Load the topology of an experiment's section.

    Args:
        section: its name refers to the gallery, or is the path of a file.
        nodes: required number of nodes.
        folder: base of relative paths.
        mixes: False if the method uses no mixing weights.
        plan: for `auto`; by default it is planned from the section alone.
        seed: of the run, by which a graph with the option `seed: run` is drawn.

    Raises:
        ConfigError: the file is missing or faulty, or its options, graph or weights are not valid.
    """
    section = apply_run_seed(section, seed)
    try:
        if (plan := plan or _find_plan(section, nodes, folder)) is not None:
            if plan.nodes != nodes:
                raise ConfigError(f"found a plan for {plan.nodes} nodes; required: {nodes}; edit or remove its file")
            return replace(build_topology(_take_plan(plan, section), section, nodes, mixes=mixes), plan=plan)
        return build_topology(_load_raw_topology(section, nodes, folder), section, nodes, mixes=mixes)
    except ConfigError as error:
        if error.at is None:
            error.at = section.path
        raise


def apply_run_seed(section: config.Topology, seed: int) -> config.Topology:
    """Return the section with the run's seed in place of the option `seed: run`."""
    return section.model_copy(update={"seed": seed}) if section.options.get("seed") == RUN_SEED else section


def load_graphs(section: config.Topology, nodes: int, folder: Path) -> RawTopology:
    """Load the graphs of a section as they are, with their edges' attributes; the arguments are those of `load`."""
    plan = _find_plan(section, nodes, folder)
    return _load_raw_topology(section, nodes, folder) if plan is None else _take_plan(plan, section)


def _take_plan(plan: Plan, section: config.Topology) -> RawTopology:
    link_keys = {} if section.name == AUTO else take_link_keys(section)[1]
    return RawTopology([plan.build_graph()], section.name, link_keys=link_keys)


def _find_plan(section: config.Topology, nodes: int, folder: Path) -> Plan | None:
    if section.name == AUTO:
        request = read_request(section, nodes, folder)
        return request.read_kept() or request.plan()
    if Path(section.name).suffix not in PLAN_SUFFIXES:
        return None
    for key in take_link_keys(section)[0].options:
        raise ConfigError(f"unknown key; {section.name} is a plan and takes no options", (*section.path, key))
    return Plan.read(find(section.name, folder))


def read_request(section: config.Topology, nodes: int, folder: Path, graph: nx.Graph | None = None) -> Request:
    """Read the options of `auto`; a networkx graph may take the place of the option `graph`.

    Raises:
        ConfigError: an option is unknown or invalid.
    """
    rest, link_keys = take_link_keys(section)
    options = validate_options(_auto, rest.options, section.path)
    raw = None if graph is None else RawTopology([graph], "")
    if (given := options.pop("graph", None)) is not None:
        try:
            inner = config.Topology.model_validate({"name": given} if isinstance(given, str) else given)
        except ValidationError as error:
            raise ConfigError(f"found {given}; required: a topology, such as ring", (*section.path, "graph")) from error
        inner._path = (*section.path, "graph")
        inner = inner.as_predating_checks() if section.predates_checks else inner
        with locate_at(inner.path):
            raw = _load_raw_topology(inner, nodes, folder)
    with locate_at(section.path):
        if raw is None and link_keys:
            raise ConfigError(f"found `{min(link_keys)}` without a `graph`; give one, or use `rates` and `latencies`")
        if raw is not None:
            link_keys = {**raw.link_keys, **link_keys}
            raw = RawTopology(raw.graphs[:1], "the graph of auto", file=raw.file, link_keys=link_keys)
            (graph,) = prepare_graphs(replace(raw, predates_checks=section.predates_checks), nodes, "streams")
        file, network = options.pop("file", None), Network(**options)
        network._path = section.path
        network = network.as_predating_checks() if section.predates_checks else network
        return Request.read(nodes, graph, network, file, folder)


def _auto(
    *,
    graph: str | dict[str, Any] | None = None,
    preset: Preset | None = None,
    rates: MatrixSource | None = None,
    latencies: MatrixSource | None = None,
    decimal: Decimal = None,
    rate_bit_s: Bandwidth = None,
    node_rate_bit_s: Bandwidth = None,
    latency_s: Latency = 0.0,
    file: Path | None = None,
) -> None:
    """Declare the options of `auto`."""


def check_name(name: str, folder: Path) -> None:
    """Raise ConfigError if no topology has a name."""
    if name != AUTO:
        find(name, folder)


def find(name: str, folder: Path) -> Path:
    """Return the file that a topology's name refers to.

    A plain name refers to the gallery; a name with a path separator or a known suffix to a file in `folder`, else in
    the current directory.

    Raises:
        ConfigError: there is no such file.
    """
    if name == LISTED_EDGES:
        return Path(__file__).parent / "files" / "listed_edges.py"
    if not _is_path(name) and (Path(name).suffix == "" or _locate_file(name, folder) is None):
        known = _list_shipped_files()
        if name not in known:
            own = [f"{name}{suffix}" for suffix in SUFFIXES if _locate_file(f"{name}{suffix}", folder)]
            hint = f"; did you mean './{own[0]}'?" if own else suggest_name(name, [*known, AUTO])
            raise ConfigError(f"the gallery has no topology {name!r}{hint}")
        return known[name]
    if Path(name).suffix not in (".py", *PLAN_SUFFIXES) and find_format(Path(name)) is None:
        advice = explain_foreign_format(_locate_file(name, folder) or Path(name))
        raise ConfigError(
            advice or f"{name} has the suffix {Path(name).suffix!r}; a topology file is one of {', '.join(SUFFIXES)}"
        )
    if (path := _locate_file(name, folder)) is None:
        folders = " or ".join(dict.fromkeys((str(folder.resolve()), str(Path.cwd()))))
        raise ConfigError(f"no file {name} in {folders}; a plain name means the gallery's own")
    return path


def count_nodes(section: config.Topology, folder: Path) -> int | None:
    """Return the number of nodes of a data file, or the default of `build(nodes=...)`; None if there is no default.

    Raises:
        ConfigError: there is no such graph, or the file cannot be read.
    """
    if section.name == AUTO:
        return None
    path = find(section.name, folder)
    if path.suffix in PLAN_SUFFIXES:
        return Plan.read(path).nodes
    if path.suffix != ".py":
        return len(_read_data_file(path, section, None).graph)
    default = next((parameter.default for parameter in _read_parameters(path).values()), None)
    return default if isinstance(default, int) else None


def read_names(section: config.Topology, folder: Path) -> dict[int, str]:
    """Return the names that a data file gives its nodes; empty for others, and if the file cannot be read."""
    try:
        path = find(section.name, folder)
        graph = nx.Graph() if path.suffix in (".py", *PLAN_SUFFIXES) else _read_data_file(path, section, None).graph
    except ConfigError:
        return {}
    return {node: str(given) for node, given in graph.nodes(data="name") if given}


def _locate_file(name: str, folder: Path) -> Path | None:
    """Return the file of this name in `folder`, else in the current directory; None if there is none."""
    own = Path(name).expanduser()
    return next((path for path in (folder / own, Path.cwd() / own) if path.is_file()), None)


def extract_reason(error: ConfigError, nodes: int) -> str:
    """Return what the file itself says in `topologies.davis.build failed: davis.py:12: ValueError: nodes=16; ...`."""
    return str(error).rpartition("ValueError: ")[2].removeprefix(f"nodes={nodes}; ")


def list_names() -> tuple[str, ...]:
    """Return the names of the gallery, ascending."""
    return tuple(_list_shipped_files())


def read_summary(path: Path) -> str:
    """Return the first line of a Python file's docstring without running it; empty for a data file."""
    if path.suffix != ".py":
        return ""
    try:
        docstring = ast.get_docstring(ast.parse(path.read_bytes(), str(path)))
    except (OSError, SyntaxError, ValueError) as error:
        raise ConfigError(f"cannot read {path}: {describe_error(error)}") from error
    return (docstring or "").partition("\n")[0]


def read_options(path: Path) -> dict[str, inspect.Parameter]:
    """Return the options of a Python file, which is executed for this; a data file has none."""
    return dict(list(_read_parameters(path).items())[1:]) if path.suffix == ".py" else {}


def _read_parameters(path: Path) -> Mapping[str, inspect.Parameter]:
    return read_signature(get_function(_execute_file(path, ()), "build", ())).parameters


def _list_shipped_files() -> Mapping[str, Path]:
    return _list_files(find_shipped_folder("topologies"))


@cache
def _list_files(folder: Path) -> Mapping[str, Path]:
    return {path.stem: path for path in sorted(folder.iterdir()) if path.suffix in SUFFIXES}


def _is_path(name: str) -> bool:
    is_known = Path(name).suffix in (".py", *PLAN_SUFFIXES) or find_format(Path(name)) is not None
    return "/" in name or "\\" in name or is_known


def _load_raw_topology(section: config.Topology, nodes: int, folder: Path) -> RawTopology:
    path = find(section.name, folder)
    source = section.name if _is_path(section.name) else f"topologies/{path.name}"
    remarks = _collect_other_file_warnings(section.name, path, folder)
    if path.suffix != ".py":
        section, link_keys = take_link_keys(section)
        file_graph = _read_data_file(path, section, nodes)
        if file_graph.direction_doubt and not section.predates_checks:
            raise ConfigError(f"{source}: {file_graph.direction_doubt}", section.path)
        raw = RawTopology([file_graph.graph], source, warnings=remarks, file=file_graph, link_keys=link_keys)
        return replace(raw, predates_checks=section.predates_checks)
    module = _execute_file(path, section.path)
    section, link_keys = take_link_keys(section, read_signature(get_function(module, "build", section.path)).parameters)
    raw = _build_from_module(module, source, section, nodes, folder)
    remarks += [*_collect_misspelling_warnings(module, source), *raw.warnings]
    if _is_path(section.name) and not section.predates_checks:
        # Run it again as another process would, with the seeds that the file sets.
        again = _build_from_module(_execute_file(path, section.path), source, section, nodes, folder)
        _check_same_edges(raw, again)
    return replace(raw, warnings=remarks, link_keys=link_keys, predates_checks=section.predates_checks)


def _build_from_module(
    module: ModuleType, source: str, section: config.Topology, nodes: int, folder: Path
) -> RawTopology:
    """Call `build` for the graph, or those of a cycle, and let `schedule`, if defined, return each turn's edges."""
    at = section.path
    build, weights = get_function(module, "build", at), getattr(module, "WEIGHTS", None)
    if not isinstance(weights, str | None):
        raise ConfigError(
            f"{source}: WEIGHTS is a {type(weights).__name__}; required: a name, such as 'given' for those of the edges"
        )
    build_options = _collect_options(build, section, folder, positional=1)
    built = call_user_function(build, nodes, options=build_options, at=at)
    graphs = built if isinstance(built, list | tuple) and built else [built]
    if not hasattr(module, "schedule"):
        return RawTopology(graphs, source, weights=weights)
    schedule = get_function(module, "schedule", at)
    schedule_options = _collect_options(schedule, section, folder, positional=2)

    def turn(number: int) -> object:
        return call_user_function(schedule, number, nodes, options=schedule_options, at=at)

    remarks = []
    if len(graphs) > 1:
        remarks.append(
            f"{source}: build returned {len(graphs)} graphs, and the first alone is used, since schedule gives "
            "each turn's edges; return one graph with all edges, or remove schedule"
        )
    if isinstance(graphs[0], nx.DiGraph) and not isinstance(turn(0), nx.Graph):
        remarks.append(
            f"{source}: build returned a directed graph, but schedule returns pairs, which are undirected edges; "
            "return a networkx.DiGraph there too"
        )
    return RawTopology(graphs, source, turn, weights, [UserWarning(remark) for remark in remarks])


def _collect_options(
    function: Callable[..., Any], section: config.Topology, folder: Path, positional: int
) -> dict[str, Any]:
    """Return the validated options for a file's function; `label` is among them if it has such a parameter."""
    options = dict(section.options)
    if section.label is not None and "label" in read_signature(function).parameters:
        options["label"] = section.label
    return _resolve_paths(validate_options(function, options, section.path, positional=positional), folder)


def _collect_other_file_warnings(name: str, path: Path, folder: Path) -> list[Warning]:
    """Return a warning if `name` may refer to another file than the one that was found."""
    other = Path.cwd() / name if _is_path(name) else folder / f"{name}.py"
    if not other.is_file() or other.read_bytes() == path.read_bytes():
        return []
    if not _is_path(name) and b"def build(" not in other.read_bytes():
        return []
    used, remedy = (path, "give its full path") if _is_path(name) else ("the gallery's own", f"write ./{name}.py")
    return [UserWarning(f"topology {name}: {used} is used, not {other}; to use the latter, {remedy}")]


def _check_same_edges(raw: RawTopology, again: RawTopology) -> None:
    """Raise ConfigError if a file returns other edges when it is run again."""
    edges = [
        [{frozenset(edge) for edge in graph.edges} for graph in found.graphs if isinstance(graph, nx.Graph)]
        for found in (raw, again)
    ]
    if edges[0] != edges[1]:
        raise ConfigError(
            f"{raw.source}: build returns different edges on each call, so ranks, compared methods and resumed runs "
            "would have different graphs; draw from a seeded generator, as with networkx's seed=0"
        )


def _collect_misspelling_warnings(module: ModuleType, source: str) -> list[Warning]:
    """Return warnings about names in a file that resemble the expected ones."""
    own = {key: value for key, value in vars(module).items() if not key.startswith("_")}
    functions = [key for key, value in own.items() if getattr(value, "__module__", None) == module.__name__]
    close = [] if "schedule" in own else get_close_matches("schedule", functions, n=1, cutoff=0.8)
    pairs = [(key, "schedule") for key in close]
    if "WEIGHTS" not in own:
        pairs += [(key, "WEIGHTS") for key, value in own.items() if key.upper() == "WEIGHTS" and isinstance(value, str)]
    return [UserWarning(f"{source}: {found} is not used; did you mean {meant}?") for found, meant in pairs]


def _resolve_paths(options: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Resolve options that are paths relative to the experiment, else to the current directory."""
    return {
        key: folder / value if isinstance(value, Path) and (folder / value).exists() else value
        for key, value in options.items()
    }


def _execute_file(path: Path, at: KeyPath) -> ModuleType:
    """Execute a file as a module that does not stay in sys.modules, so that files of equal names do not conflict."""
    spec = spec_from_file_location(f"{path.resolve().parent.name}.{path.stem}", path)
    assert spec is not None
    assert spec.loader is not None
    module = module_from_spec(spec)
    if path.parent != find_shipped_folder("topologies"):
        allow_imports(path.parent)
    sys.modules.setdefault(spec.name, module)  # where `dataclass` looks up annotations that are text
    try:
        spec.loader.exec_module(module)
    except (Exception, SystemExit) as error:
        raise ConfigError(f"{path} failed: {describe_error(error)}", at) from error
    finally:
        if sys.modules.get(spec.name) is module:
            del sys.modules[spec.name]
    return module


def _read_data_file(path: Path, section: config.Topology, nodes: int | None) -> FileGraph:
    from decentral.topology.files.graph_files import read_file

    options = take_link_keys(section)[0].options
    if find_format(path) in FORMATS_WITH_DIRECTED:
        options = validate_options(_declare_file_options, options, section.path)
    else:
        for key in options:
            reason = "specifies whether it is directed" if key == "directed" else "is a data file and takes no options"
            raise ConfigError(f"unknown key; {path.name} {reason}", (*section.path, key))
    decimal = "." if section.predates_checks else DECIMAL_SIGNS.get(options.get("decimal"))
    return read_file(path, Reading(nodes, options.get("directed"), decimal, section.predates_checks))


def _declare_file_options(*, directed: bool | None = None, decimal: Decimal = None) -> None:
    """Declare the options of a list or a table."""
