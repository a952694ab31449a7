"""The methods of an experiment with complete settings and labels: its own, those in `compare`, and the baselines."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pkgutil import resolve_name
from typing import Any

from decentral.config import Algorithm, Experiment, Method, MethodSection, Optimizer, OwnCode, Section, Topology
from decentral.config.algorithms import SGD_RATE
from decentral.config.local_training import LocalTraining
from decentral.config.participation import Participation
from decentral.config.user_code import allow_imports
from decentral.errors import ConfigError, DecentralError

NO_PAPER = "(no paper)"
"""Ends the label of a combination that is not published."""

FIND_DEFAULT_RATE = "decentral.experiment.tasks.optimizer:find_default_rate"
"""The function that reads an optimizer's own default. It needs torch, so it is imported only if a file needs it."""

ADAM_RATE = 0.001


@dataclass(frozen=True, slots=True)
class ResolvedMethod:
    """A method with complete settings.

    Attributes:
        label: name in tables, unique in the experiment.
        baseline: True if the file lists the method under `baselines`.
        participation: None if all nodes take part.
        nodes: number of the first nodes that train alone; None for all.
        first_seeds: number of the experiment's first seeds at which it runs; None for all.
    """

    label: str
    algorithm: Algorithm
    topology: Topology
    optimizer: Optimizer
    baseline: bool
    participation: Participation | None = None
    local_training: LocalTraining = field(default_factory=LocalTraining)
    nodes: int | None = None
    first_seeds: int | None = None

    def count_seeds(self, seeds: Sequence[int]) -> int:
        """Return the number of an experiment's seeds at which the method runs."""
        return len(seeds[: self.first_seeds])

    @property
    def stepping_algorithm(self) -> Algorithm:
        """The section of the algorithm, or of the one within consensus control or robust aggregation."""
        return _find_stepping_algorithm(self.algorithm)

    @property
    def has_own_adam(self) -> bool:
        """Whether the algorithm steps as Adam does, whatever the local optimizer."""
        return _has_own_adam(self.algorithm)


def _find_stepping_algorithm(section: Algorithm) -> Algorithm:
    while isinstance(inner := getattr(section, "of", None), MethodSection | OwnCode):
        section = inner
    return section


def _has_own_adam(algorithm: Algorithm) -> bool:
    section = _find_stepping_algorithm(algorithm)
    is_adam = isinstance(section, MethodSection) and section.method.steps_like_adam
    return is_adam or "adam" in (getattr(section, key, None) for key in ("step_by", "base"))


def with_default_rates(experiment: Experiment) -> Experiment:
    """Return the experiment with the default learning rate in each `optimizer` that gives none."""

    def complete(entry: Method) -> Method:
        if entry.optimizer is None:
            return entry
        return entry.model_copy(update={"optimizer": _resolve_optimizer(entry, experiment)})

    completed = experiment.model_copy(
        update={
            "optimizer": _resolve_optimizer(Method(), experiment),
            "compare": [*map(complete, experiment.compare)],
            "baselines": [*map(complete, experiment.baselines)],
        }
    )
    completed.model_fields_set.intersection_update(experiment.model_fields_set)  # a default is not given
    return completed


def _resolve_optimizer(entry: Method, experiment: Experiment) -> Optimizer:
    """Return a method's optimizer, with the default learning rate if it gives none."""
    optimizer = entry.optimizer or experiment.optimizer
    if optimizer.has_given_rate:
        return optimizer
    rate = SGD_RATE
    if optimizer.name != Optimizer.model_fields["name"].default:
        allow_imports(experiment.folder)
        with suppress(DecentralError):  # raised again when the optimizer is built, unless `lr` is set by then
            rate = resolve_name(FIND_DEFAULT_RATE)(optimizer)
    elif _has_own_adam(entry.algorithm or experiment.algorithm):
        rate = ADAM_RATE
    resolved = with_learning_rate(optimizer, rate)
    resolved.model_fields_set.remove("lr")
    return resolved


def resolve_methods(experiment: Experiment) -> list[ResolvedMethod]:
    """Return the experiment's method, then `compare`, then `baselines`, with missing sections from the experiment."""
    entries = [Method(label=experiment.label), *experiment.compare, *experiment.baselines]
    resolved = [
        ResolvedMethod(
            label=entry.label or "",
            algorithm=entry.algorithm or experiment.algorithm,
            topology=entry.topology or experiment.topology,
            optimizer=_resolve_optimizer(entry, experiment),
            baseline=index > len(experiment.compare),
            participation=_resolve_participation(entry, experiment, index > len(experiment.compare)),
            local_training=LocalTraining.resolve(entry, experiment),
            nodes=entry.nodes,
            first_seeds=entry.first_seeds,
        )
        for index, entry in enumerate(entries)
    ]
    labeled = zip(resolved, _build_labels(resolved), strict=True)
    kept = [replace(method, label=label) for method, label in labeled if label not in experiment.skip]
    if not kept:
        raise ConfigError("found the labels of all methods; leave one to run", ("skip",))
    return kept


def has_survival(experiment: Experiment, method: ResolvedMethod) -> bool:
    """Whether a method runs with the experiment's `survive`. A baseline that cannot have it goes without."""
    if not (method.baseline and isinstance(method.algorithm, MethodSection)):
        return experiment.transport.survive
    kind = method.algorithm.method
    return (
        experiment.transport.survive and kind.survives and (experiment.ranks_per_node == 1 or not kind.uses_torch_ddp)
    )


def _resolve_participation(entry: Method, experiment: Experiment, is_baseline: bool) -> Participation | None:
    has_all = is_baseline and (entry.algorithm or experiment.algorithm).name in ("allreduce", "ddp", "tree-allreduce")
    section = entry.participation or (None if has_all else experiment.participation)
    return None if section is None or (section.is_full and section.every is None) else section


def with_common_learning_rate(experiment: Experiment) -> Experiment:
    """Set one learning rate for all methods, so that no label contains a rate that tuning will replace."""

    def leveled(entries: Sequence[Method]) -> list[Method]:
        return [
            entry.model_copy(update={"optimizer": with_learning_rate(entry.optimizer, rate)})
            if entry.optimizer
            else entry
            for entry in entries
        ]

    rate = experiment.optimizer.lr
    changes = {"compare": leveled(experiment.compare), "baselines": leveled(experiment.baselines)}
    return experiment.model_copy(update={**changes, "optimizer": with_learning_rate(experiment.optimizer, rate)})


def with_learning_rate(optimizer: Optimizer, lr: float) -> Optimizer:
    """Return the optimizer with another learning rate."""
    return optimizer.model_copy(update={"lr": lr})


def _build_labels(resolved: Sequence[ResolvedMethod]) -> Iterator[str]:
    taken = {method.label for method in resolved}
    unlabeled = [method for method in resolved if not method.label]
    for method in resolved:
        if method.label:
            yield method.label
            continue
        similar_methods = [other for other in unlabeled if _describe(other) == _describe(method)]
        differences = _list_differences(method, similar_methods, _collect_settings)
        # Even if the algorithms differ too: a pruned model must not pass for the work of its algorithm.
        differences += _list_differences(method, unlabeled, _collect_local_training)
        section = method.stepping_algorithm
        is_new = isinstance(section, MethodSection) and section.method.list_additions(section)
        label = numbered = " ".join([_describe(method), *differences, *([NO_PAPER] if is_new else [])])
        count = 1
        while numbered in taken:
            count += 1
            numbered = f"{label} {count}"
        taken.add(numbered)
        yield numbered


def _describe(method: ResolvedMethod) -> str:
    """Describe a method by its algorithm, options and graph, such as `dsgd awc ring tau=4`."""
    graph = " ".join([method.topology.short_name, *describe_schedule(method.topology)])
    present = method.participation.describe() if method.participation else ""
    words = [*filter(None, label_words(method.algorithm, graph))]
    if method.nodes == 1 and words == ["allreduce"]:
        return "one node"
    fewer = f"on {method.nodes} node{'s' * (method.nodes != 1)}" if method.nodes else ""
    return " ".join(filter(None, [*words, present, fewer]))


def label_words(algorithm: Algorithm, graph: str) -> list[str]:
    """Return the words of a method's label for its options, graph and compression; some may be empty."""
    graph = graph if algorithm.has_topology else ""
    name = algorithm.name.removeprefix("__main__:")  # code of a notebook or script
    words = [name, graph] if isinstance(algorithm, OwnCode) else algorithm.method.label(algorithm, graph)
    compression = getattr(algorithm, "compression", None)
    return [*words, *(describe_compression(compression) if isinstance(compression, Section) else [])]


def given(section: Section, *options: str) -> list[str]:
    """List those of some options that differ from their defaults, such as `rank=2 iterations=4`."""
    values = section.model_dump(include={*options}, exclude_defaults=True)
    return [f"{option}={values[option]}" for option in options if option in values]


def _describe_section(section: Any) -> list[str]:
    """Describe a section by its name and all options that differ from their defaults."""
    return [section.name, *given(section, *(key for key in type(section).model_fields if key != "name"))]


def describe_compression(compression: Section) -> list[str]:
    """Describe a compressor other than none by its non-default options, such as `top-k fraction=0.1 values=int8`."""
    options = compression.model_dump(exclude_defaults=True)
    if options["name"] == "none":
        return []
    sections = {key: value["name"] if isinstance(value, dict) else value for key, value in options.items()}
    return [options["name"], *(f"{key}={value}" for key, value in sections.items() if key != "name")]


def describe_schedule(topology: Topology) -> list[str]:
    """Describe a schedule other than static by its non-default options, such as `matcha budget=0.3`."""
    return [] if topology.schedule.name == "static" else _describe_section(topology.schedule)


def _list_differences(
    method: ResolvedMethod, methods: Sequence[ResolvedMethod], collect: Callable[[ResolvedMethod], dict[str, Any]]
) -> list[str]:
    """List those of some settings that distinguish a method from others, such as `lr=0.05`."""
    own, others = collect(method), [*map(collect, methods)]
    return [f"{key}={value}" for key, value in own.items() if any(other.get(key) != value for other in others)]


def _collect_local_training(method: ResolvedMethod) -> dict[str, str]:
    described = describe_local_training(method.local_training)
    return {"data_order" if key == "order" else key: text for key, text in described.items()}  # dsgd has an `order` too


def _collect_settings(method: ResolvedMethod) -> dict[str, Any]:
    settings = method.algorithm.model_dump(exclude={"name"})
    if settings.get("consensus_step", 0) is None:
        del settings["consensus_step"]
    for key in settings:
        if isinstance(section := getattr(method.algorithm, key), Section) and "name" in type(section).model_fields:
            settings[key] = " ".join(describe_compression(section)) or "none"
    if method.algorithm.has_topology:
        graph = method.topology
        name, options = graph.shown
        schedule = " ".join(describe_schedule(graph)) or "static"
        settings |= {
            "topology": name,
            "weights": graph.weights or "default",
            "scaling": graph.scaling,
            "schedule": schedule,
        }
        settings |= options
    rate = " ".join(describe_learning_rate(method.optimizer)) or "constant"
    optimizer = {"optimizer": method.optimizer.name, "lr": method.optimizer.lr, "rate": rate}
    if (scaling := method.optimizer.batch_scaling) is not None:
        optimizer["batch_scaling"] = " ".join(_describe_section(scaling))
    return {**settings, **optimizer, **method.optimizer.options}


def describe_local_training(training: LocalTraining) -> dict[str, str]:
    """Describe each section that is given by its name and non-default options, by key."""

    def describe(section: Any) -> str:
        if isinstance(section, list):
            return " + ".join(map(describe, section)) or "none"
        return " ".join(_describe_section(section))

    return {key: describe(section) for key, section in training.sections.items() if section is not None}


def describe_learning_rate(optimizer: Optimizer) -> list[str]:
    """Describe a learning-rate schedule other than the default by its options, such as `cosine warmup=10`."""
    words = _describe_section(optimizer.schedule)
    return [] if words == ["constant"] else words
