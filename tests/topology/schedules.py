"""Load a schedule of graphs, and look at its turns."""

from functools import reduce
from pathlib import Path
from typing import Any

import numpy as np

from decentral.config.loading import validate_sections
from decentral.topology import gallery
from decentral.topology.stochastic_matrices import Floats
from decentral.topology.topology import Topology


def load(name: str, nodes: int, **options: Any) -> Topology:
    return gallery.load(validate_sections(topology={"name": name, **options}).topology, nodes, Path())


def turns(topology: Topology, drawn: int = 6) -> list[Floats]:
    return [topology.schedule.matrix(turn).to_dense() for turn in range(topology.schedule.period or drawn)]


def off_mean(topology: Topology) -> Floats:
    """The product of a period, less J."""
    n = topology.nodes
    return reduce(lambda before, W: W @ before, turns(topology), np.eye(n)) - 1 / n


def neighbors(W: Floats) -> int:
    return int(((W - np.diag(W.diagonal())) > 0).sum(axis=1).max(initial=0))
