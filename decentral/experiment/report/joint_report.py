"""One report of many comparisons: of a sweep, or of run folders that the user names.

`read_joint_report` pools their seeds. `joint_page.py` writes the page, and the files for a paper.
"""

import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from decentral.errors import ConfigError
from decentral.experiment.report.estimates import (
    EstimateRow,
    EstimateTable,
    build_estimates,
    find_reference,
    find_reference_method,
)
from decentral.experiment.report.grids import format_values
from decentral.experiment.report.headline import build_verdict
from decentral.experiment.report.joint_table import JointComparison, read_joint_comparison
from decentral.experiment.report.network_texts import (
    NETWORK_KEYS,
    describe_links,
    describe_sides,
    join_names,
    list_network_lines,
)
from decentral.experiment.report.quantities import format_name, to_printable
from decentral.experiment.report.saturation import Saturation, find_saturations
from decentral.experiment.report.standings import select_credible
from decentral.experiment.report.sweep_verdict import build_sweep_verdict
from decentral.experiment.report.tuning_table import describe_tuning
from decentral.experiment.report.verdict import Verdict
from decentral.experiment.results.comparison import COMPARISON_FILE, Comparison
from decentral.experiment.results.method_result import MethodResult
from decentral.experiment.results.pooling import Point, find_differences, pool_seeds, read_settings, verify_inputs
from decentral.experiment.results.reading import read_comparison
from decentral.experiment.sweep.folder import SWEEP_FILE, SweepFolder, UnfitMethod
from decentral.experiment.sweep.swept_values import SEED, format_setting

MOST_NETWORKS = 4
_PART = re.compile(r"\(no paper\)|(?:in|on) \d+ \w+|(?:under|every) \S+|\S+")
"""A word of a label, or the words that describe one setting together."""


@dataclass(frozen=True)
class JointReport:
    """The comparisons of a report, with their seeds pooled.

    Attributes:
        folder: where the report is written.
        commands: the commands that reproduce the runs, by a title.
        sweep: the name of the experiment if the comparisons are the cells of a sweep, and else empty.
        missing: why each of a sweep's cells has no result, by the cell's title.
        noises: the gradient noise that cells have estimated, by the title of their point.
        unfit: the methods that do not apply, by the title of their point.
    """

    folder: Path
    points: list[Point]
    commands: Mapping[str, str]
    sweep: str = ""
    missing: Mapping[str, str] = field(default_factory=dict)
    noises: Mapping[str, float] = field(default_factory=dict)
    unfit: Mapping[str, Sequence[UnfitMethod]] = field(default_factory=dict)

    @cached_property
    def joint(self) -> JointComparison:
        """The table of final scores, with a column for each point."""
        return JointComparison(self.folder, {point.title: point.comparison for point in self.points})

    @cached_property
    def table(self) -> EstimateTable:
        """All results, with their ranges and intervals."""
        names = self.joint.list_names()
        if not self.sweep:
            return build_estimates(self.points, names)
        cells: list[list[MethodResult | UnfitMethod]] = [[*point.comparison.methods] for point in self.points]
        for methods, point in zip(cells, self.points, strict=True):
            for method in self.unfit.get(point.title, ()):
                methods.insert(method.place, method)
        names = unify_names(cells, names)
        unfit_rows = [
            EstimateRow(point.values, renamed[method.name], method.baseline, 0, {}, unfit_reason=method.reason)
            for point, renamed in zip(self.points, names, strict=True)
            for method in self.unfit.get(point.title, ())
        ]
        return replace(build_estimates(self.points, names), unfit_rows=unfit_rows)

    @cached_property
    def saturations(self) -> list[Saturation]:
        """The speed-ups against batch size and delay; empty unless the points differ in one of them."""
        return find_saturations(self.points, self.noises)

    @cached_property
    def verdict(self) -> Verdict:
        """The answer of all comparisons together, with the caveats of each."""
        return build_sweep_verdict(self.points, self.table, self.missing, is_sweep=bool(self.sweep))

    def describe_clock(self) -> str:
        """Return a sentence on what kind of time the comparisons have."""
        words = {"wall": "wall time", "virtual": "virtual time", "none": "not measured"}
        return f"Times are {' or '.join({words[point.comparison.clock]: None for point in self.points})}."

    def describe_networks(self) -> list[str]:
        """Return the lines on the comparisons' networks."""
        return list_joint_network_lines(self.points, is_sweep=bool(self.sweep))

    def list_networks(self) -> dict[str, dict[str, object]]:
        """Return for `--json` each comparison's `links`, and the `pairs` that each of its methods used."""
        return {
            point.title: {
                "links": point.comparison.model_dump(mode="json", include={"links"})["links"],
                "pairs": {method.name: method.pairs for method in point.comparison.methods},
            }
            for point in self.points
        }

    def describe_reference(self) -> str:
        """Return a sentence on what scaling is measured against; empty if the nodes do not differ."""
        if "nodes" not in self.table.keys:
            return ""
        comparisons = [find_reference(point, self.points).comparison for point in self.points]
        names = {
            f"{format_name(find_reference_method(each).name)} on {each.nodes} node{'s' * (each.nodes > 1)}": None
            for each in comparisons
        }
        return f"Scaling is measured against {' or '.join(names)}, at the same seed."

    def describe_points(self) -> dict[str, list[str]]:
        """Return the sentences on each point, by its title."""
        credible = select_credible([point.comparison for point in self.points])
        return {point.title: _describe_point(point, flag) for point, flag in zip(self.points, credible, strict=True)}


def _describe_point(point: Point, is_credible: bool) -> list[str]:
    """Return the verdict of one comparison, its caveats, its network, how its methods were tuned, and their notes."""
    verdict = build_verdict(point.comparison)
    caveats = [caveat.text for caveat in verdict.caveats]
    setup = [*list_network_lines(point.comparison), *describe_tuning(point.comparison)]
    notes = dict.fromkeys(f"{note}." for method in point.comparison.methods for note in method.notes)
    if verdict.has_winner and not is_credible:
        return ["No difference shown: among this many comparisons, chance explains such a lead.", *setup, *notes]
    return [verdict.answer, *caveats, *setup, *notes]


def read_joint_report(folders: Sequence[Path]) -> JointReport:
    """Read the folder of one sweep, or those of several comparisons.

    Raises:
        ConfigError: the folders cannot be read, do not fit into one table, or no cell of the sweep has finished.
    """
    if sweeps := [folder for folder in folders if is_sweep(folder)]:
        if len(folders) > 1:
            raise ConfigError(f"{sweeps[0]} has a sweep; report it alone, or give the folders in its cells/")
        return _read_sweep(SweepFolder.read(sweeps[0]))
    joint = read_joint_comparison(folders)
    settings = [read_settings(joint.folder / title, comparison) for title, comparison in joint.comparisons.items()]
    found = zip(joint.comparisons.items(), find_differences(settings), settings, strict=True)
    points = [
        Point(title, _fill_network(values, each), _locate_runs(each, Path(title)), own)
        for (title, each), values, own in found
    ]
    commands = {title: comparison.command for title, comparison in joint.comparisons.items()}
    pooled = pool_seeds(verify_inputs(points, is_sweep=False))
    if "nodes" in pooled[0].values:
        pooled.sort(key=lambda point: point.comparison.nodes)
    return JointReport(joint.folder, pooled, commands)


def _locate_runs(comparison: Comparison, subfolder: Path) -> Comparison:
    """Return the comparison of a report's subfolder, with its runs' folders relative to the report's."""

    def locate(method: MethodResult) -> MethodResult:
        runs = [run.model_copy(update={"folder": str(subfolder / run.folder)}) for run in method.per_seed]
        return method.model_copy(update={"per_seed": runs})

    limit = comparison.limit and locate(comparison.limit)
    return comparison.model_copy(update={"methods": [*map(locate, comparison.methods)], "limit": limit})


def _fill_network(values: Mapping[str, Any], comparison: Comparison) -> dict[str, Any]:
    """Give the key `network` of a comparison's links the value that it had by default, if it is among `values`."""
    links = comparison.links
    if links is None or (key := NETWORK_KEYS.get(links.kind, "")) not in values:
        return dict(values)
    return {**values, key: values[key] or links.network}


def is_sweep(folder: Path) -> bool:
    """Whether a folder is that of a sweep."""
    return (folder / SWEEP_FILE).exists()


def _read_sweep(folder: SweepFolder) -> JointReport:
    points = []
    noises: dict[str, float] = {}
    unfit: dict[str, Sequence[UnfitMethod]] = {}
    for cell in filter(folder.is_finished, folder.plan.cells):
        path = folder.locate_comparison(cell)
        comparison = read_comparison(path / COMPARISON_FILE)
        values = {key: value for key, value in cell.values.items() if key != SEED}
        title = ", ".join(f"{key}={format_setting(value)}" for key, value in values.items()) or "all seeds"
        located = _locate_runs(comparison, path.relative_to(folder.path))
        points.append(Point(title, values, located, read_settings(path, comparison)))
        if outcome := folder.read_outcome(cell):
            unfit.setdefault(title, outcome.unfit)
            if outcome.noise is not None:
                noises.setdefault(title, outcome.noise)
    missing = folder.list_missing()
    if not points:
        title, reason = next(iter(missing.items()))
        raise ConfigError(f"no cell in {folder.path} has finished; {title}: {reason}")
    plan = folder.plan
    pooled = pool_seeds(verify_inputs(points, is_sweep=True))
    return JointReport(folder.path, pooled, {"": plan.command}, plan.experiment, missing, noises, unfit)


def list_joint_network_lines(points: Sequence[Point], *, is_sweep: bool) -> list[str]:
    """Return a line on each different network, and on the links that each side used; of many networks, a summary."""

    def label(line: str, group: Sequence[Point]) -> str:
        return line if len(group) == len(points) else f"{_name_group(group, points, is_sweep)}: {line}"

    links = _group_by_line(points, lambda comparison: ": ".join(describe_links(comparison) or ()))
    sides = _group_by_line(points, lambda comparison: describe_sides(comparison, names_graph=len(links) > 1))
    if len(links) > MOST_NETWORKS:
        kinds = " or ".join(dict.fromkeys(line.partition(": ")[0] for line in links))
        links = {f"{kinds}: they differ between the comparisons; the report lists them for each.": [*points]}
    if len(sides) > MOST_NETWORKS:  # one example of the graph as the network, and one of all pairs
        examples = {each.network: line for line, group in sides.items() if (each := group[0].comparison.links)}
        sides = {line: sides[line] for line in examples.values()}
    return [label(line, group) for line, group in (links | sides).items()]


def _group_by_line(points: Sequence[Point], describe: Callable[[Comparison], str]) -> dict[str, list[Point]]:
    groups: dict[str, list[Point]] = {}
    for point in points:
        if line := describe(point.comparison):
            groups.setdefault(line, []).append(point)
    return groups


def _name_group(group: Sequence[Point], points: Sequence[Point], is_sweep: bool) -> str:
    """Name some points by their titles, or in a sweep by a key whose values select exactly these."""
    for key in points[0].values if is_sweep else ():
        values = [*dict.fromkeys(format_values(point.values, [key])[0] for point in group)]
        if sum(format_values(point.values, [key])[0] in values for point in points) == len(group):
            return f"{to_printable(key)}={join_names(values)}"
    return join_names([f"({point.title})" if ", " in point.title else point.title for point in group])


def unify_names(
    cells: Sequence[Sequence[MethodResult | UnfitMethod]], names: Sequence[Mapping[str, str]]
) -> list[dict[str, str]]:
    """Give each method the same name in all cells of a sweep: those parts of its name that all cells have.

    A method is the same in two cells if it has the same algorithm and the same place in the experiment. Its names stay
    as they are if they have nothing in common, as labels of the user may not.

    Args:
        cells: the methods of each.
        names: for each cell, the name in the table of each method that has run, by its name in the comparison.
    """
    occurrences: dict[tuple[bool, int, str], list[tuple[int, str]]] = {}
    for cell, methods in enumerate(cells):
        places: Counter[bool] = Counter()
        for method in methods:
            place = (method.baseline, places[method.baseline], method.algorithm)
            occurrences.setdefault(place, []).append((cell, method.name))
            places[method.baseline] += 1
    unified: list[dict[str, str]] = [{} for _ in cells]
    for found in occurrences.values():
        own_names = [names[cell].get(name, name) for cell, name in found]
        common = _find_common_parts(own_names)
        taken = {name for cell, _ in found for name in unified[cell].values()}
        for (cell, name), own_name in zip(found, own_names, strict=True):
            unified[cell][name] = _number(common or own_name, taken)
    return unified


def _find_common_parts(names: Sequence[str]) -> str:
    if len(set(names)) == 1:
        return names[0]
    first, *others = (_PART.findall(name) for name in names)
    return " ".join(part for part in first if all(part in other for other in others))


def _number(name: str, taken: set[str]) -> str:
    """Return a name, followed by a number if another method has it."""
    numbered = (f"{name} {count}" for count in range(2, len(taken) + 2))
    return next(candidate for candidate in (name, *numbered) if candidate not in taken)
