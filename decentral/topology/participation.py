"""Nodes that take part now and then: which are present in a round, and the mixing weights among these.

Every node computes the same draws from the seed, so that no message is needed to agree on them.
"""

import csv
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property, lru_cache
from pathlib import Path
from zlib import crc32

import numpy as np

from decentral.config.participation import Participation
from decentral.config.text_encoding import decode
from decentral.errors import ConfigError
from decentral.seeding import build_turn_generator
from decentral.topology.mixing import MixingMatrix, Row
from decentral.topology.schedule import CACHED_MATRICES
from decentral.topology.stochastic_matrices import Floats


@dataclass(frozen=True, eq=False)
class ParticipationSchedule:
    """The nodes that are present in each round.

    Args:
        available: for each draw, the nodes that it chooses from, ascending; the sequence repeats.
        count: nodes in a draw, without replacement; all available ones if there are no more.
        every: rounds for which a draw holds.
    """

    available: tuple[tuple[int, ...], ...]
    count: int
    every: int = 1
    seed: int = 0

    def select(self, round: int) -> frozenset[int]:
        """Return the nodes that are present in a round."""
        return self._cached_draw(round // self.every)

    @property
    def mean_count(self) -> float:
        """Mean number of nodes in a draw."""
        return sum(min(self.count, len(nodes)) for nodes in self.available) / len(self.available)

    @property
    def fingerprint(self) -> int:
        """CRC of all that the draws depend on."""
        return crc32(repr((self.available, self.count, self.every, self.seed)).encode())

    @cached_property
    def _cached_draw(self) -> Callable[[int], frozenset[int]]:
        return lru_cache(CACHED_MATRICES)(self._draw)

    def _draw(self, number: int) -> frozenset[int]:
        available = self.available[number % len(self.available)]
        order = build_turn_generator(self.seed, number, "participation").permutation(len(available))
        return frozenset(available[index] for index in order[: self.count])


def count_drawn(section: Participation, nodes: int) -> int:
    """Return the section's share of some nodes, rounded; raise ConfigError if that is none."""
    if (count := int(section.fraction * nodes + 0.5)) == 0:
        raise ConfigError(
            f"found {section.fraction:g}, which selects none of the {nodes} clients; give {1 / nodes:.3g} or more",
            section.path,
        )
    return count


def build_participation(
    section: Participation, nodes: int, every: int, seed: int, folder: Path
) -> ParticipationSchedule:
    """Build the schedule for a method that communicates once in `every` rounds.

    Raises:
        ConfigError: the trace is invalid, no node is drawn, or nodes would leave before they have communicated.
    """
    if section.every is not None and section.every % every:
        raise ConfigError(
            f"found {section.every}; required: a multiple of the method's {every} local steps, or omit it",
            (*section.path, "every"),
        )
    try:
        available = (tuple(range(nodes)),) if section.trace is None else read_trace(folder / section.trace, nodes)
    except ConfigError as error:
        raise ConfigError(f"{section.trace}: {error}", (*section.path, "trace")) from error
    return ParticipationSchedule(available, count_drawn(section, nodes), section.every or every, seed)


def read_trace(path: Path, nodes: int) -> tuple[tuple[int, ...], ...]:
    """Read the available nodes of each draw from a table of 0 and 1, which may have a line of names above it.

    Raises:
        ConfigError: the file is no such table, or has no 1.
    """
    required = f"required: a line for each draw, with 0 or 1 for each of {nodes} nodes"
    from decentral.config.text_layout import remove_margins, split_table

    try:
        rows = remove_margins(split_table(decode(path.read_bytes()), has_comments=True).rows)
    except (OSError, ValueError, csv.Error) as error:
        raise ConfigError(f"cannot be read ({getattr(error, 'strerror', error)}); {required}") from error
    if rows and all(field[:1].isalpha() for field in rows[0].fields):
        rows = rows[1:]
    for row in rows:
        if len(row.fields) != nodes:
            raise ConfigError(f"{row.where}: found {len(row.fields)} columns; {required}")
        if wrong := [field for field in row.fields if field not in ("0", "1")]:
            raise ConfigError(f"{row.where}: found {wrong[0][:40]!r}; {required}")
    available = tuple(tuple(node for node, field in enumerate(row.fields) if field == "1") for row in rows)
    if not any(available):
        raise ConfigError(f"found no node that is ever available; {required}")
    return available


@lru_cache(CACHED_MATRICES)  # a node needs its row several times in a step
def restrict_row(matrix: MixingMatrix, node: int, present: frozenset[int]) -> Row:
    """Return a node's row of the mixing matrix among the present nodes; that of an absent node has no neighbors.

    With s_i the weight that row i of a symmetric W gives to present nodes, an edge gets w_ij / max(s_i, s_j), and a
    node the rest to 1. That is symmetric again, and on a complete graph the mean of the present nodes, where w_ij alone
    would hardly mix them. With any other W, a node keeps what it would have sent to absent ones.
    """
    if node not in present:
        return Row(node, {node: 1.0}, ())
    row = matrix.row(node)
    if len(present) == matrix.n:
        return row
    if matrix.kind != "symmetric":
        return row.without({*row.to, *row.sources} - present)
    sums = _sum_present_weights(matrix, present)
    weights = {j: row.weights[j] / float(max(sums[node], sums[j]) or 1) for j in row.sources if j in present}
    return Row(node, dict(sorted({**weights, node: 1.0 - sum(weights.values())}.items())), tuple(weights))


@lru_cache(CACHED_MATRICES)
def _sum_present_weights(matrix: MixingMatrix, present: frozenset[int]) -> Floats:
    is_present = np.zeros(matrix.n)
    is_present[[*present]] = 1
    # The own weights of MATCHA may be negative, and must not cancel the others.
    return np.asarray(np.minimum(abs(matrix.sparse) @ is_present, 1))
