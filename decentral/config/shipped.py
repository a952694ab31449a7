"""Locate files that ship with the package but are outside it in a checkout: `topologies/` and `launch/`."""

from pathlib import Path

PURPOSES = {
    "first_runs": "First runs",
    "starting_points": "Starting points for your own tasks",
    "graphs": "Gossip and graphs",
    "compression": "Compression",
    "non_iid": "Non-IID data and momentum",
    "unreliable_nodes": "Tokens, stragglers and failures",
    "scaling": "Scaling",
    "papers": "Experiments of papers",
    "situations": "Networks that the manual's results compare",
    "local_training": "Local training",
    "further_families": "Further families",
    "bench": "Benchmarks for `decentral bench`",
}
"""The folders of `launch/experiments`, and what their experiments are for."""


def find_shipped_folder(folder: str) -> Path:
    """Return the path of a shipped folder: inside an installed wheel, or beside the package in a checkout."""
    package = Path(__file__).parents[1]
    installed = package / "_shipped" / folder
    return installed if installed.is_dir() else package.parent / folder


def list_shipped_experiments() -> dict[str, Path]:
    """Return the shipped experiments' files by name."""
    files = find_shipped_folder("launch/experiments").glob("*/*.yaml")
    return {file.stem: file for file in sorted(files, key=lambda file: file.stem)}


def summarize_shipped_experiments() -> dict[str, dict[str, str]]:
    """Return the first line of each shipped experiment, by purpose and name. A user's own folders come last."""
    summaries: dict[str, dict[str, str]] = {purpose: {} for purpose in PURPOSES.values()}
    for name, file in list_shipped_experiments().items():
        purpose = PURPOSES.get(file.parent.name, file.parent.name)
        with file.open(encoding="utf-8") as lines:
            summaries.setdefault(purpose, {})[name] = next(lines, "").removeprefix("#").strip()
    return summaries
