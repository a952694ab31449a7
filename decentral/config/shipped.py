"""Locate files that ship with the package but are outside it in a checkout: `topologies/` and `launch/`."""

from fnmatch import fnmatch
from pathlib import Path

PURPOSES = {
    "First runs": "quickstart two_sites cluster_line five_families own_graph unequal_links",
    "Starting points for your own tasks": "characters gpt resnet20 quadratics streaming_images",
    "Gossip and graphs": "topologies relay hierarchical consensus_control sharpness",
    "Compression": "choco_topk compressors low_communication slow_links",
    "Non-IID data and momentum": "heterogeneity skewed_*",
    "Tokens, stragglers and failures": "srrw_tokens slow_node straggler* failures",
    "Scaling": "scaling many_nodes",
    "Experiments of papers": "paper_*",
    "Networks that the manual's results compare": "situation_*",
    "Local training": "optimizers batch_sizes data_order sparsity weight_matching",
    "Further families": "federated byzantine bucketing privacy distillation",
    "Benchmarks for `decentral bench`": "bench_*",
}
"""The shipped experiments by what they are for, as patterns of their names."""


def find_shipped_folder(folder: str) -> Path:
    """Return the path of a shipped folder: inside an installed wheel, or beside the package in a checkout."""
    package = Path(__file__).parents[1]
    installed = package / "_shipped" / folder
    return installed if installed.is_dir() else package.parent / folder


def list_shipped_experiments() -> dict[str, Path]:
    """Return the shipped experiments' files by name."""
    return {file.stem: file for file in sorted(find_shipped_folder("launch").glob("*.yaml"))}


def summarize_shipped_experiments() -> dict[str, dict[str, str]]:
    """Return the first line of each shipped experiment, by purpose and name. Files of no purpose come last."""
    remaining = {}
    for name, file in list_shipped_experiments().items():
        with file.open(encoding="utf-8") as lines:
            remaining[name] = next(lines, "").removeprefix("#").strip()
    summaries = {}
    for purpose, patterns in (PURPOSES | {"Others": "*"}).items():
        names = [name for pattern in patterns.split() for name in remaining if fnmatch(name, pattern)]
        if names:
            summaries[purpose] = {name: remaining.pop(name) for name in names}
    return summaries
