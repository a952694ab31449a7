"""Locate files that ship with the package but are outside it in a checkout: `topologies/` and `launch/`."""

from pathlib import Path


def find_shipped_folder(folder: str) -> Path:
    """Return the path of a shipped folder: inside an installed wheel, or beside the package in a checkout."""
    package = Path(__file__).parents[1]
    installed = package / "_shipped" / folder
    return installed if installed.is_dir() else package.parent / folder


def list_shipped_experiments() -> dict[str, Path]:
    """Return the shipped experiments' files by name."""
    return {file.stem: file for file in sorted(find_shipped_folder("launch").glob("*.yaml"))}
