"""The table that `decentral report` makes of several comparisons: a row per method, and a column per comparison.

A comparison is the result that one run folder holds. The cells have the final scores. `joint_report.py` puts the
table on its page, and `terminal_table.py` shows the same rows.
"""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

from decentral.errors import ConfigError
from decentral.experiment.report import tables
from decentral.experiment.report.columns import Column, select_scores
from decentral.experiment.report.privacy_texts import describe_statements, summarize_privacy
from decentral.experiment.report.quantities import format_name
from decentral.experiment.report.scopes import join_scopes
from decentral.experiment.report.standings import select_credible
from decentral.experiment.report.tables import Cell, Row
from decentral.experiment.results.comparison import COMPARISON_FILE, Comparison
from decentral.experiment.results.method_result import MethodResult
from decentral.experiment.results.reading import read_comparison


@dataclass(frozen=True)
class ScoreEntry:
    """The result of a method in one comparison: its main score, and the notes that go with it.

    The notes give the range over the seeds, the other scores, the privacy, and the tuned learning rate.
    """

    cell: Cell
    notes: list[str]


class JointRow(NamedTuple):
    """One method in the table, with an entry for each comparison; None where the method was not run."""

    name: str
    baseline: bool
    entries: list[ScoreEntry | None]


@dataclass(frozen=True)
class JointComparison:
    """Comparisons with the same kind of score, by title, and the folder that contains all of their folders."""

    folder: Path
    comparisons: Mapping[str, Comparison]

    @property
    def score(self) -> Column:
        """Column of the main score, which the cells show."""
        column = self._scores[0]
        return replace(column, scope=join_scopes(column.key, self.comparisons.values()))

    @property
    def _scores(self) -> list[Column]:
        """The scores that all comparisons have."""
        first, *others = (select_scores(comparison) for comparison in self.comparisons.values())
        return [column for column in first if all(column in other for other in others)]

    def build_rows(self) -> list[JointRow]:
        """Return a row for each method of any of the comparisons, with the baselines last."""
        columns = []
        is_baseline = {}
        comparisons = [*self.comparisons.values()]
        for comparison, is_credible in zip(comparisons, select_credible(comparisons), strict=True):
            rows = tables.build_rows(comparison, marks_best=is_credible)
            pairs = zip(tables.list_methods(comparison), rows, strict=True)
            # A row starts with the cells of the scores, so an index among the scores is also an index into the row.
            shown = [select_scores(comparison).index(column) for column in self._scores]
            entries = {method.name: _build_entry(method, row, self._scores, shown) for method, row in pairs}
            methods = _index_by_name(comparison, self._graphs_matter)
            columns.append({name: entries[method.name] for name, method in methods.items()})
            is_baseline.update({name: method.baseline for name, method in methods.items()})
        names = sorted(is_baseline, key=lambda name: is_baseline[name])
        return [
            JointRow(format_name(name), is_baseline[name], [column.get(name) for column in columns]) for name in names
        ]

    def to_document(self) -> list[dict[str, Any]]:
        """Return the table as numbers, for printing as JSON.

        Each method has a dict with an entry under the title of each comparison that ran it. The entry has the scores
        with their ranges, the tuned learning rate (None without tuning), and the privacy of a private method.
        """
        rows: dict[str, dict[str, Any]] = {}
        for title, comparison in self.comparisons.items():
            for name, method in _index_by_name(comparison, self._graphs_matter).items():
                numbers = {column.key: method.spread[column.key].model_dump() for column in self._scores}
                lr = method.tuning.lr if method.tuning else None
                privacy = {"privacy": method.privacy.model_dump()} if method.privacy else {}
                rows.setdefault(name, {"method": name})[title] = numbers | {"lr": lr} | privacy
        return list(rows.values())

    def list_names(self) -> list[dict[str, str]]:
        """Return for each comparison the name of each method in the table, by its own name."""
        graphs_matter = self._graphs_matter
        indexes = (_index_by_name(comparison, graphs_matter) for comparison in self.comparisons.values())
        return [{method.name: name for name, method in index.items()} for index in indexes]

    @property
    def _graphs_matter(self) -> bool:
        """Whether methods of one comparison would share a name without their graphs.

        If not, the names omit the graph, so that `dsgd ring` and `dsgd torus` from two comparisons share one row.
        """
        for comparison in self.comparisons.values():
            names = [_name_without_graph(method) for method in comparison.methods]
            if len(set(names)) < len(names):
                return True
        return False


def read_joint_comparison(folders: Sequence[Path]) -> JointComparison:
    """Read the comparisons of several run folders, each titled by its path in the folder that contains them all.

    Raises:
        ConfigError: a folder is given twice or contains all others, a comparison cannot be read or is of the variants
            of a user's script, or the kinds of scores differ.
    """
    resolved = [folder.resolve() for folder in folders]
    common = Path(os.path.commonpath(resolved))
    if common in resolved or len(set(resolved)) < len(resolved):
        raise ConfigError("a run folder is given twice, or is inside another; give each comparison's own folder once")
    comparisons = {str(folder.relative_to(common)): read_comparison(folder / COMPARISON_FILE) for folder in resolved}
    if scripts := [title for title, comparison in comparisons.items() if comparison.script]:
        raise ConfigError(
            f"{scripts[0]} compares a script, which has no final scores for a joint table; report it alone"
        )
    scores = {_name_score(comparison) for comparison in comparisons.values()}
    if len(scores) > 1:
        raise ConfigError(f"the scores are {' and '.join(sorted(scores))}; one table needs one kind of score")
    return JointComparison(common, comparisons)


def _name_score(comparison: Comparison) -> str:
    metric = comparison.metric if comparison.score == "metric" else None
    return comparison.score if metric is None else metric.name


def build_captions(joint: JointComparison) -> list[str]:
    """Return the captions of the comparisons without repeats, and the statements on their privacy."""
    captions = dict.fromkeys(tables.build_caption(comparison) for comparison in joint.comparisons.values())
    privacy = {
        f"{method.name} in {title}": method.privacy
        for title, comparison in joint.comparisons.items()
        for method in comparison.methods
    }
    return [*captions, *describe_statements(privacy)]


def _build_entry(method: MethodResult, row: Row, scores: Sequence[Column], shown: Sequence[int]) -> ScoreEntry:
    """Build a method's entry from its row in one comparison; `shown` has the index of each of `scores` in that row."""
    cell, *others = (row.cells[index] for index in shown)
    named = zip(scores[1:], others, strict=True)
    words = [f"{column.title.removesuffix(' accuracy').lower()} {other.text}" for column, other in named]
    words.append(summarize_privacy(method.privacy))
    return ScoreEntry(cell, [note for note in (*cell.spread.split("\n"), *words, row.rate) if note])


def _index_by_name(comparison: Comparison, graphs_matter: bool) -> dict[str, MethodResult]:
    """Return a comparison's methods by their names in the joint table, which omit the graph unless `graphs_matter`."""
    return {method.name if graphs_matter else _name_without_graph(method): method for method in comparison.methods}


def _name_without_graph(method: MethodResult) -> str:
    """Return `dsgd` for a method that was named `dsgd ring` after its graph; a label of the user is kept."""
    graph = Path((method.topology or "").partition(" ")[0]).stem
    default_name = f"{method.algorithm} {graph}"
    if graph and method.name.startswith(default_name):
        return method.algorithm + method.name.removeprefix(default_name)
    return method.name
