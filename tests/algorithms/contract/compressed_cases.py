"""Compressors and changing graphs for the tests of compressed methods."""

from functools import cache
from pathlib import Path
from typing import Any

import torch

from decentral.compression import Space, build_compressor
from decentral.config.loading import validate_sections
from decentral.topology import gallery
from decentral.topology.topology import Topology
from tests.algorithms.contract.problems import DIMENSION, LAYOUTS
from tests.compression.entries import OPTIONS

CONTRACTIVE = {
    name: section
    for name, section in OPTIONS.items()
    if build_compressor(section, Space(DIMENSION, torch.float64, LAYOUTS["many blocks"])).contraction is not None
}
CHANGING: dict[str, tuple[int, dict[str, Any]]] = {
    "matchings-6": (6, {"name": "ring", "schedule": "matchings"}),
    "random-matchings-5": (5, {"name": "ring", "schedule": "random-matchings"}),
    "matcha-8": (8, {"name": "ring", "schedule": {"name": "matcha", "budget": 0.5}}),
}


@cache
def changing(name: str) -> Topology:
    """One of CHANGING."""
    nodes, section = CHANGING[name]
    return gallery.load(validate_sections(topology=section).topology, nodes, Path())
