"""The table of several comparisons: one row per method, one column per comparison, final scores in the cells."""

import os
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from decentral.errors import ConfigError
from decentral.experiment.report import tables
from decentral.experiment.report.page import write_page
from decentral.experiment.report.privacy_texts import describe_statements, summarize_privacy
from decentral.experiment.report.quantities import format_name
from decentral.experiment.report.tables import Cell, Column, Row
from decentral.experiment.report.tuning_table import describe_tuning
from decentral.experiment.results.comparison import COMPARISON_FILE, Comparison
from decentral.experiment.results.method_result import MethodResult
from decentral.experiment.results.reading import read_comparison


@dataclass(frozen=True)
class ScoreEntry:
    """The result of a method in one comparison: its main score, and notes on its range, other scores and rate."""

    cell: Cell
    notes: list[str]


@dataclass(frozen=True)
class JointComparison:
    """Comparisons with the same kind of score, by title, and the folder that contains all of their folders."""

    folder: Path
    comparisons: Mapping[str, Comparison]

    @property
    def score(self) -> Column:
        """Column of the main score, which the cells show."""
        return self._scores[0]

    @property
    def _scores(self) -> list[Column]:
        """The scores that all comparisons have."""
        first, *others = (tables.select_scores(one) for one in self.comparisons.values())
        return [column for column in first if all(column in other for other in others)]

    def build_rows(self) -> list[tuple[str, bool, list[ScoreEntry | None]]]:
        """Return for each method its name, whether it is a baseline, and an entry per comparison; None if not run."""
        columns = []
        baselines = {}
        for comparison in self.comparisons.values():
            pairs = zip(tables.list_methods(comparison), tables.build_rows(comparison), strict=True)
            shown = [tables.select_scores(comparison).index(column) for column in self._scores]
            entries = {method.name: _entry(method, row, self._scores, shown) for method, row in pairs}
            methods = _by_name(comparison, self._graphs_matter)
            columns.append({name: entries[method.name] for name, method in methods.items()})
            baselines.update({name: method.baseline for name, method in methods.items()})
        names = sorted(baselines, key=lambda name: baselines[name])
        return [(format_name(name), baselines[name], [column.get(name) for column in columns]) for name in names]

    def to_document(self) -> list[dict[str, Any]]:
        """Return the table as numbers: for each method and comparison the scores with their ranges, and the rate."""
        found: dict[str, dict[str, Any]] = {}
        for title, comparison in self.comparisons.items():
            for name, method in _by_name(comparison, self._graphs_matter).items():
                numbers = {column.key: method.spread[column.key].model_dump() for column in self._scores}
                lr = method.tuning and method.tuning.lr
                privacy = {"privacy": method.privacy.model_dump()} if method.privacy else {}
                found.setdefault(name, {"method": name})[title] = numbers | {"lr": lr} | privacy
        return list(found.values())

    @property
    def _graphs_matter(self) -> bool:
        """Whether methods of one comparison would share a name without their graphs."""
        counts = [Counter(_without_graph(m) for m in one.methods) for one in self.comparisons.values()]
        return any(count > 1 for each in counts for count in each.values())


def read_joint_comparison(folders: Sequence[Path]) -> JointComparison:
    """Read the comparisons of several run folders, each titled by its path in the folder that contains them all.

    Raises:
        ConfigError: a document cannot be read, is of a script or is given twice, or the kinds of scores differ.
    """
    resolved = [folder.resolve() for folder in folders]
    common = Path(os.path.commonpath(resolved))
    if common in resolved or len(set(resolved)) < len(resolved):
        raise ConfigError("a run folder is given twice, or lies in another; give each comparison's own folder once")
    found = {str(folder.relative_to(common)): read_comparison(folder / COMPARISON_FILE) for folder in resolved}
    if scripts := [title for title, one in found.items() if one.script]:
        raise ConfigError(f"{scripts[0]} compares a script, which has no final scores for one table; report it alone")
    if len(scores := {_name_score(one) for one in found.values()}) > 1:
        raise ConfigError(f"the scores are {' and '.join(sorted(scores))}; one table needs one kind of score")
    return JointComparison(common, found)


def _name_score(comparison: Comparison) -> str:
    own = comparison.metric if comparison.score == "metric" else None
    return comparison.score if own is None else own.name


def write_joint_report(joint: JointComparison) -> Path:
    """Write `report.html` into the folder that contains all run folders, and return its path.

    Raises:
        ConfigError: the page cannot be written.
    """
    notes = {title: describe_tuning(one) for title, one in joint.comparisons.items()}
    rows = joint.build_rows()
    captions = build_captions(joint)
    return write_page(joint.folder, "joint.html.j2", joint=joint, rows=rows, notes=notes, captions=captions)


def build_captions(joint: JointComparison) -> list[str]:
    """Explain the numbers of the cells, once for all comparisons alike."""
    captions = dict.fromkeys(tables.build_caption(one) for one in joint.comparisons.values())
    privacy = {f"{m.name} in {title}": m.privacy for title, one in joint.comparisons.items() for m in one.methods}
    return [*captions, *describe_statements(privacy)]


def _entry(method: MethodResult, row: Row, scores: Sequence[Column], shown: Sequence[int]) -> ScoreEntry:
    """Return the entry of some scores, whose cells have the indices `shown` in the row."""
    cell, *others = (row.cells[index] for index in shown)
    named = zip(scores[1:], others, strict=True)
    words = [f"{column.title.removesuffix(' accuracy').lower()} {other.text}" for column, other in named]
    words.append(summarize_privacy(method.privacy))
    return ScoreEntry(cell, [note for note in (*cell.spread.split("\n"), *words, row.rate) if note])


def _by_name(comparison: Comparison, graphs_matter: bool) -> dict[str, MethodResult]:
    return {m.name if graphs_matter else _without_graph(m): m for m in comparison.methods}


def _without_graph(method: MethodResult) -> str:
    """Return `dsgd` for a method that was named `dsgd ring` after its graph; a label of the user is kept."""
    graph = Path((method.topology or "").partition(" ")[0]).stem
    default_name = f"{method.algorithm} {graph}"
    if graph and method.name.startswith(default_name):
        return method.algorithm + method.name.removeprefix(default_name)
    return method.name
