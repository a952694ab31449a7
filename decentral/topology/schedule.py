"""Schedules: the mixing matrix of each turn."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property, lru_cache

from decentral.errors import ConfigError
from decentral.topology.mixing import MixingMatrix
from decentral.topology.stochastic_matrices import MATRIX_KINDS, MatrixKind

CACHED_MATRICES = 8
"""Number of cached matrices: all nodes of a simulation request the same turn, and overlap requests the next one."""


class TopologySchedule(ABC):
    """A sequence of mixing matrices that every node computes without communication.

    A turn is one gossip step; a static graph has one turn.
    """

    @property
    @abstractmethod
    def period(self) -> int | None:
        """Number of turns after which the sequence repeats; None if it never does."""

    @property
    @abstractmethod
    def kind(self) -> MatrixKind:
        """The kind that the matrices of all turns have."""

    @abstractmethod
    def matrix(self, turn: int) -> MixingMatrix:
        """Return the mixing matrix of a turn, 0, 1, 2, ...; turns beyond the period wrap around."""


@dataclass(frozen=True, eq=False)
class CyclicSchedule(TopologySchedule):
    """Matrices that apply in turn, over and over; a static graph has one."""

    matrices: tuple[MixingMatrix, ...]

    @property
    def period(self) -> int:
        return len(self.matrices)

    @cached_property
    def kind(self) -> MatrixKind:
        return weakest_kind(*(matrix.kind for matrix in self.matrices))

    def matrix(self, turn: int) -> MixingMatrix:
        return self.matrices[turn % len(self.matrices)]


@dataclass(frozen=True, eq=False)
class AperiodicSchedule(TopologySchedule):
    """A matrix for each turn, from a function that returns the same in every process."""

    draw: Callable[[int], MixingMatrix]  # returns the matrix of a turn
    required_kind: MatrixKind  # of every matrix

    @property
    def period(self) -> None:
        return None

    @property
    def kind(self) -> MatrixKind:
        return self.required_kind

    def matrix(self, turn: int) -> MixingMatrix:
        """Return the mixing matrix of a turn.

        Raises:
            ConfigError: the matrix is of a weaker kind than `kind`.
        """
        return self._cached_matrix(turn)

    @cached_property
    def _cached_matrix(self) -> Callable[[int], MixingMatrix]:
        return lru_cache(maxsize=CACHED_MATRICES)(self._draw_and_check)

    def _draw_and_check(self, turn: int) -> MixingMatrix:
        drawn = self.draw(turn)
        if weakest_kind(drawn.kind, self.kind) != self.kind:
            raise ConfigError(f"the mixing matrix of turn {turn} is {drawn.kind}; those before it were {self.kind}")
        return drawn


def weakest_kind(*kinds: MatrixKind) -> MatrixKind:
    """Return the weakest of some kinds, which applies to all their matrices."""
    return min(kinds, key=MATRIX_KINDS.index)
