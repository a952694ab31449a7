"""The lines on the networks of several comparisons. A line that does not hold for all names those that it is about."""

from collections.abc import Callable, Sequence

from decentral.experiment.report.grids import format_values
from decentral.experiment.report.network_texts import describe_links, describe_sides, join_names
from decentral.experiment.report.quantities import to_printable
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.pooling import Point

MOST_NETWORKS = 4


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
