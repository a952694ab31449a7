"""The page of a comparison in the user's own program."""

import shlex
from pathlib import Path
from typing import Any

from decentral.experiment.report.page import write_page
from decentral.experiment.report.quantities import format_value, in_seconds
from decentral.experiment.scripts.document import ScriptComparison
from decentral.experiment.scripts.statistics import list_costs
from decentral.experiment.scripts.table import build_caption, build_headline, build_rows, list_titles


def write_script_page(comparison: ScriptComparison, folder: Path) -> Path:
    """Write the page into the comparison's folder, and return its path.

    Raises:
        ConfigError: it cannot be written.
    """
    return write_page(
        folder,
        "script.html.j2",
        comparison=comparison,
        script=next((word for word in comparison.command if word.endswith(".py")), comparison.command[0]),
        command=shlex.join(comparison.command),
        headline=build_headline(comparison),
        caption=build_caption(comparison),
        titles=list_titles(comparison),
        rows=build_rows(comparison),
        strips=build_strips(comparison),
    )


def build_strips(comparison: ScriptComparison) -> list[dict[str, Any]]:
    """Return for each variant its name, and the place of each repetition on an axis from 0 to 100, with its label."""
    costs = {variant.name: list_costs(variant, comparison.target is not None) for variant in comparison.variants}
    most = max((cost for own in costs.values() for cost in own), default=0.0)
    return [
        {"name": name, "dots": [(100 * cost / most, format_value(in_seconds, cost)) for cost in own]}
        for name, own in costs.items()
        if own and most
    ]
