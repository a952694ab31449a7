"""Tells the user of settings that have no effect on a run.

Settings that are meant for another command, such as `tune:` in `train`, mostly get no notice. Each private generator
here yields the texts of the notices for one group of settings.
"""

import warnings
from collections.abc import Iterator

from decentral.config import Algorithm, Experiment, MethodSection
from decentral.config.document import format_key_path
from decentral.config.networks import GRAPH
from decentral.config.registry import class_of
from decentral.config.resolved_methods import resolve_methods
from decentral.errors import Notice
from decentral.experiment.preparation.graph_baselines import select_network
from decentral.topology.network_graph import RatedGraphs, find_network_graph

_SURVIVAL_KEYS = ("restarts", "patience_s", "late", "partition", "max_refusals", "max_magnitude", "vacant")


def warn_unused_settings(
    experiment: Experiment, *, simulated: bool, compared: bool = False, tunes: bool = False
) -> None:
    """Issue a notice for each setting that this run ignores.

    Args:
        simulated: whether the nodes are simulated in one process.
        compared: whether the command compares several methods, as `speedup` does.
        tunes: whether the command was given `--tune`.
    """
    graphs = RatedGraphs(experiment.nodes, experiment.folder)
    lines = [*_unused_checkpoints(experiment, compared), *_unused_elsewhere(experiment, simulated)]
    lines += _unused_topologies(experiment, compared, simulated, graphs)
    lines += _unused_bandwidths(experiment, simulated, graphs)
    if compared and simulated:
        lines += _unused_in_simulated_comparison(experiment, graphs)
    if simulated and experiment.transport.survive:
        lines += _unused_survival(experiment, compared)
    if compared and not simulated and experiment.transport.survive and experiment.transport.restarts:
        lines.append("transport.restarts applies only to train; in speedup, the job stops when a process dies")
    if simulated and experiment.clock is not None and experiment.clock.real_size is not None:
        lines += _unused_real_size(experiment, compared)
    if experiment.sweep:
        lines.append("sweep: is read by `decentral sweep` only; this command uses the file's base values")
    if not compared:
        lines += _other_runs(experiment)
    elif experiment.tune is not None and not tunes:
        lines.append("tune: is read with --tune only; methods run at the learning rates given")
    for line in lines:
        warnings.warn(line, Notice, stacklevel=2)


def _unused_checkpoints(experiment: Experiment, compared: bool) -> Iterator[str]:
    section = experiment.checkpoint
    given = [key for key in ("every", "every_s") if getattr(section, key) is not None]
    if not given:
        if "keep" in section.model_fields_set and not compared and section.interval_s is None:
            yield (
                "checkpoint.keep alone enables no checkpoints; set every or every_s, or send SIGUSR1 for each "
                "checkpoint"
            )
        return
    if compared:
        yield f"speedup writes no checkpoints: checkpoint.{given[0]} is for train and simulate"


def _unused_elsewhere(experiment: Experiment, simulated: bool) -> Iterator[str]:
    transport = experiment.transport
    if simulated and experiment.stragglers and experiment.clock is None:
        yield "stragglers have no effect in simulated runs without `clock:`, which do not model time"
    if simulated and transport.emulate is not None and not (experiment.clock and experiment.clock.network):
        yield "transport.emulate has no effect in simulated runs; `clock:` defines their links"
    if not simulated and experiment.vectorize and not experiment.simulates_seeds:
        yield "vectorize has no effect on real processes, which compute one node each; it is for the simulator"
    if experiment.precision == "tf32" and experiment.device == "cpu":
        yield "precision: tf32 has no effect on the CPU; use bf16, or set device: cuda"
    for key in (*_SURVIVAL_KEYS, "heal"):
        if key in transport.model_fields_set and not transport.survive:
            yield f"transport.{key} has no effect without transport.survive"
    if not simulated and transport.interface is not None and transport.name == "shared-memory":
        yield "transport.interface has no effect: shared memory needs no network"


def _list_algorithms(experiment: Experiment, compared: bool) -> list[Algorithm]:
    """Return the sections of the algorithms that run."""
    return [method.algorithm for method in resolve_methods(experiment)] if compared else [experiment.algorithm]


def _unused_survival(experiment: Experiment, compared: bool) -> Iterator[str]:
    """Yield a notice for each way in which a simulated run with `transport.survive` differs from `train`."""
    clock = experiment.clock
    if given := [f"transport.{key}" for key in _SURVIVAL_KEYS if key in experiment.transport.model_fields_set]:
        yield f"simulated runs ignore {', '.join(given)}: clock.crashes determines when nodes fail and rejoin"
    if clock is None:
        return
    if clock.stragglers or experiment.stragglers:
        yield "simulated runs never evict a straggler, even with transport.survive"
    if not clock.crashes and clock.replay is None:
        return
    sections = _list_algorithms(experiment, compared)
    names = {section.name for section in sections}
    shipped = [section for section in sections if isinstance(section, MethodSection)]
    pausing = {
        section.name
        for section in shipped
        if section.is_asynchronous or section.method.passes_tokens or section.method.sums_along_trees
    }
    if pausing:
        yield (
            f"in simulated runs of {', '.join(sorted(pausing))}, nodes do not evict a neighbor that crashes: messages "
            "wait until it rejoins, even with transport.survive"
        )
    asks_for_own_model = any(crash.rejoin == "own" and "rejoin" in crash.model_fields_set for crash in clock.crashes)
    if names - pausing and asks_for_own_model:
        yield "rejoin: own has no effect with transport.survive: a node rejoins with a neighbor's model"


def _unused_real_size(experiment: Experiment, compared: bool) -> Iterator[str]:
    from decentral.algorithms.streaming.asynchronous import PacingOptions

    shipped = [section for section in _list_algorithms(experiment, compared) if isinstance(section, MethodSection)]
    if not any(section.is_asynchronous and issubclass(section.mixing_class, PacingOptions) for section in shipped):
        yield (
            "clock.real_size has no effect: it applies only to asynchronous streams, such as those of algorithm: "
            "streaming"
        )


def _unused_topologies(experiment: Experiment, compared: bool, simulated: bool, graphs: RatedGraphs) -> Iterator[str]:
    """Yield a notice for each topology that no method uses. `compare` and `baselines` get them only in `speedup`."""
    methods = resolve_methods(experiment)
    for section in {id(method.topology): method.topology for method in methods}.values():
        names = [method.algorithm.name for method in methods if method.topology is section]
        is_used = any(method.algorithm.has_topology for method in methods if method.topology is section)
        # A plain name may be the default, or left from a method that has a graph: the user expects no effect.
        is_plain = section is experiment.topology and not section.options and section.model_fields_set == {"name"}
        if not is_used and not is_plain and (compared or section is experiment.topology):
            if section is experiment.topology and _is_network(experiment, simulated, graphs):
                continue
            where = format_key_path(section.path)
            why = "nodes share one model, without a graph" if class_of(names[0]).communicates else "nodes send nothing"
            yield f"{where}: {section.name} has no effect: with {names[0]}, {why}"


def _is_network(experiment: Experiment, simulated: bool, graphs: RatedGraphs) -> bool:
    """Whether the experiment's own topology is the network of the run."""
    section = select_network(experiment, simulated=simulated)
    if section is None or section.network is not None:
        return section is not None and section.network == GRAPH
    return find_network_graph(section, experiment.nodes, experiment.folder, graphs) is not None


def _unused_bandwidths(experiment: Experiment, simulated: bool, graphs: RatedGraphs) -> Iterator[str]:
    """Yield a notice if the edges of the experiment's graph have bandwidths, and the run has another network."""
    section = select_network(experiment, simulated=simulated)
    if (section is None and not simulated) or (section is not None and section.network is not None):
        return
    graph = graphs.load(experiment.topology)
    if graph is None:
        return
    unused = f"the bandwidths of {experiment.topology.short_name} are ignored"
    if section is None:
        yield f"{unused}, since a simulation without `clock:` does not model time; give `clock.gradient_s`"
        return
    key = format_key_path(section.path)
    if section.has_own_links:
        yield f"{unused}, since `{key}` defines its own links; `{key}.network: graph` makes that graph the network"


def _unused_in_simulated_comparison(experiment: Experiment, graphs: RatedGraphs) -> Iterator[str]:
    """Yield notices of compared graphs whose bandwidths set no times, and of a baseline that nothing stands for."""
    clock = experiment.clock
    is_all_pairs = clock is not None and find_network_graph(clock, experiment.nodes, experiment.folder, graphs) is None
    for topology in filter(None, (entry.topology for entry in experiment.compare)):
        is_other = topology.name != experiment.topology.name
        if is_all_pairs and is_other and graphs.load(topology) is not None:
            yield (
                f"the bandwidths of {topology.short_name} are ignored, since all methods share one network; "
                f"`clock.network: {topology.name}` makes that graph the network"
            )
    algorithms = [method.algorithm for method in resolve_methods(experiment)]
    has_low_rank_ddp = any(each.name == "ddp" and each.compression == "low-rank" for each in algorithms)
    if has_low_rank_ddp and not any(each.name == "powersgd" for each in algorithms):
        yield "ddp with `compression: low-rank` is skipped, since it needs real processes; add `powersgd` in its place"


def _other_runs(experiment: Experiment) -> Iterator[str]:
    """Yield notices of the seeds, methods and budget that only `speedup` uses."""
    rest = []
    if len(experiment.seeds) > 1:
        rest.append(f"seeds {', '.join(map(str, experiment.seeds[1:]))}")
    if experiment.budget_s is not None:
        yield f"budget_s is for `decentral speedup`; this command runs all {experiment.rounds} rounds"
    if experiment.compare:
        rest.append("the methods in compare")
    if rest:
        yield (
            f"this command runs one method at seed {experiment.seeds[0]}; `decentral speedup` runs "
            f"{' and '.join(rest)} too"
        )
