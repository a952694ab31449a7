"""The first thing that sites tell each other, names and kinds of their columns, and what they conclude from it."""

from collections.abc import Sequence
from typing import Literal, NamedTuple

from pydantic import BaseModel, ConfigDict

from decentral import config
from decentral.config.text_spellings import is_number, simplify_text
from decentral.data.column_checks import list_categories
from decentral.data.column_choice import EMPTY, ColumnChoice
from decentral.data.column_targets import describe_quantities
from decentral.data.encoding import arrange_images
from decentral.data.table import Array, Table, find_missing, is_text, is_whole, list_names
from decentral.data.targets import TargetKind
from decentral.errors import ConfigError, suggest_name

Kind = Literal["numbers", "integers", "whole", "text", "mixed", "empty", "naming", "excluded"]
"""Of targets, integers may be classes, and so may whole numbers with decimals. Mixed is text with some numbers."""

NAMING = "it numbers or names the rows at a site"


class Message(BaseModel):
    """What a site sends to all others."""

    model_config = ConfigDict(extra="forbid", frozen=True, ser_json_inf_nan="constants", defer_build=True)


class SiteColumn(Message):
    kind: Kind
    shape: tuple[int, ...] = ()  # of one row


class SiteColumns(Message):
    """The columns of a site, in its order."""

    label: str
    columns: dict[str, SiteColumn]
    excluded: list[str | int]  # the entries of `exclude` that name one of its columns


class CommonColumns(NamedTuple):
    """The columns of all sites, in the order and spelling of the first that has them."""

    choice: ColumnChoice
    order: list[str]
    shapes: dict[str, tuple[int, ...]]  # of the inputs that are numbers
    targets: Literal["text", "integers", "numbers"]


def describe_columns(table: Table, choice: ColumnChoice, excluded: list[str | int]) -> SiteColumns:
    """Describe a site's table without any of its values."""
    columns = {}
    for name in table.columns:
        if name not in choice.unused:
            columns[name] = _describe_column(table.columns[name], is_label=name == choice.label)
        elif (reason := choice.unused[name]) == "excluded":
            columns[name] = SiteColumn(kind="excluded")
        else:
            columns[name] = SiteColumn(kind="empty" if reason == EMPTY else "naming")
    return SiteColumns(label=choice.label, columns=columns, excluded=excluded)


def _describe_column(values: Array, *, is_label: bool) -> SiteColumn:
    if is_text(values):
        return SiteColumn(kind="mixed" if any(map(is_number, list_categories([values]))) else "text")
    present = values[~find_missing(values)]
    if not len(present):
        return SiteColumn(kind="empty")
    if is_label and is_whole(present) and describe_quantities(present.clip(-(2**62), 2**62).astype(int)) is None:
        has_decimals = values.dtype.kind == "f" and len(present) == len(values)
        return SiteColumn(kind="whole" if has_decimals else "integers")
    return SiteColumn(kind="numbers", shape=arrange_images(values[:1]).shape[1:])


def match_names(names: Sequence[str], known: Sequence[str]) -> dict[str, str]:
    """Return for each name the known one that differs at most as `simplify_text` allows, or else itself."""
    others = set(known) - set(names)
    spellings = {simplify_text(name): name for name in known if name in others}
    return {name: name if name in known else spellings.pop(simplify_text(name), name) for name in names}


def agree_on_columns(sites: Sequence[SiteColumns], section: config.TableFile, kind: TargetKind | None) -> CommonColumns:
    """Choose targets and inputs for all sites.

    Args:
        kind: the experiment's `targets`.

    Raises:
        ConfigError: a site lacks a column, or has values of another kind in it.
    """
    found: dict[str, dict[int, SiteColumn]] = {}
    labels = []
    for node, site in enumerate(sites):
        names = match_names(list(site.columns), list(found))
        labels.append(names[site.label])
        for name, column in site.columns.items():
            found.setdefault(names[name], {})[node] = column
    if other := next((node for node, label in enumerate(labels) if label != labels[0]), None):
        problem = f"the targets are {labels[0]!r} at node 0 and {labels[other]!r} at node {other}"
        raise ConfigError(f"{section.name}: {problem}; give their column one name, and set label to it")
    kinds = {name: {column.kind for column in columns.values()} for name, columns in found.items()}
    unused = {name: NAMING for name in found if "naming" in kinds[name]}
    unused |= {name: "excluded" for name in found if "excluded" in kinds[name]}
    unused |= {name: EMPTY for name in found if kinds[name] == {"empty"} and name != labels[0]}
    inputs = [name for name in found if name != labels[0] and name not in unused]
    _check_present(found, inputs, len(sites), section)
    shapes = {name: _find_shape(name, found[name], section.name) for name in inputs}
    numeric = {name: shape for name, shape in shapes.items() if shape is not None}
    targets = _choose_targets(labels[0], found[labels[0]], section.name, kind)
    return CommonColumns(ColumnChoice(labels[0], inputs, unused), list(found), numeric, targets)


def _check_present(
    found: dict[str, dict[int, SiteColumn]], inputs: Sequence[str], nodes: int, section: config.TableFile
) -> None:
    """Raise ConfigError unless there are inputs, and all sites have all of them."""
    if not inputs:
        raise ConfigError(f"{section.name}: found no column that is an input at all nodes; expected at least one")
    if not (lacking := [name for name in inputs if len(found[name]) < nodes]):
        return
    name, holder = lacking[0], min(found[lacking[0]])
    node = min(set(range(nodes)) - found[name].keys())
    hint = suggest_name(name, [other for other in found if node in found[other] and holder not in found[other]])
    problem = f"node {node} has no column {name!r}, which node {holder} has"
    problem += f" ({hint.removeprefix('; ')})" if hint.endswith("?") else ""
    remedy = f"give all files the same columns, or set `exclude: [{list_names([*section.exclude, *lacking], 20)}]`"
    raise ConfigError(f"{section.name}: {problem}; {remedy}")


def _find_shape(name: str, columns: dict[int, SiteColumn], source: str) -> tuple[int, ...] | None:
    """Return the shape of a column's numbers in one row; None if it is text."""
    texts = [node for node, column in columns.items() if column.kind in ("text", "mixed")]
    shapes = {node: each.shape for node, each in columns.items() if each.kind not in ("text", "mixed", "empty")}
    first = min(shapes, default=0)
    if texts and shapes and (any(shapes.values()) or all(columns[node].kind == "text" for node in texts)):
        raise ConfigError(
            f"{source}: column {name!r} has numbers at node {first} and text at node {texts[0]}; write it alike in all "
            "files"
        )
    if other := next((node for node in shapes if shapes[node] != shapes[first]), None):
        problem = f"has the shape {shapes[first]} at node {first} and {shapes[other]} at node {other}"
        raise ConfigError(f"{source}: column {name!r} {problem}; save it alike in all files")
    return None if texts else shapes.get(first, ())


def _choose_targets(
    name: str, columns: dict[int, SiteColumn], source: str, kind: TargetKind | None
) -> Literal["text", "integers", "numbers"]:
    if _find_shape(name, columns, source) is None:
        if kind == "numbers":
            node = next(node for node, column in columns.items() if column.kind in ("text", "mixed"))
            raise ConfigError(f"found numbers, but the targets at node {node} are text; remove targets", ("targets",))
        return "text"
    kinds = {column.kind for column in columns.values()}
    are_classes = kind == "classes" if kind else "integers" in kinds and "numbers" not in kinds
    return "integers" if are_classes else "numbers"
