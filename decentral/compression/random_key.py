"""Random numbers that depend only on their index and a 64-bit stream, so that all processes draw the same ones."""

from typing import Any, NamedTuple

import numpy as np

from decentral.compiled import jit, subroutine
from decentral.interface.peer import Peer

_MASK = (1 << 64) - 1
_SHARED = 0xC0FFEE  # 24 bits


class RandomKey(NamedTuple):
    """The key of a message, from which sender and receiver derive the same random numbers."""

    seed: int
    round: int
    node: int
    message: int = 0  # index among the node's messages in this round, which have separate streams

    @classmethod
    def of(cls, peer: Peer, message: int = 0) -> "RandomKey":
        """Return the key of a node's message in its present round."""
        return cls(peer.seed, peer.round, peer.node, message)

    @property
    def node_stream(self) -> int:
        """The 64-bit stream of this node in this round."""
        return self._stream(self.node + 1)

    @property
    def shared_stream(self) -> int:
        """The 64-bit stream that all nodes share in this round."""
        return self._stream(_SHARED << 32)

    def _stream(self, last: int) -> int:
        state = 0
        for word in (self.seed, self.round, last + (self.message << 57)):
            state = _splitmix64(state ^ (word & _MASK))
        return state


def _splitmix64(state: int) -> int:
    """Advance and mix a state by splitmix64 (Steele, Lea and Flood 2014)."""
    state = (state + 0x9E3779B97F4A7C15) & _MASK
    state = ((state ^ (state >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
    state = ((state ^ (state >> 27)) * 0x94D049BB133111EB) & _MASK
    return state ^ (state >> 31)


def split_stream(stream: int, number: int) -> int:
    """Return the 64-bit stream of this number among those that are derived from a stream."""
    return _splitmix64(stream ^ (number & _MASK))


def halves(stream: int) -> tuple[np.uint32, np.uint32]:
    """Split a 64-bit stream into its low and high half, which compiled passes take."""
    return np.uint32(stream & 0xFFFFFFFF), np.uint32(stream >> 32)


@jit
def random_bits(low: Any, high: Any, index: Any) -> Any:
    """Return 32 random bits: number `index` of the stream (low, high). All are uint32.

    The hash is Wellons' lowbias32, with `high` added between its multiplications: streams are not shifted copies.
    """
    x = _hash(low, high, index)
    return np.uint32(x ^ (x >> np.uint32(16)))


@jit
def random_bits_16(low: Any, high: Any, index: Any) -> Any:
    """Return the upper 16 bits of `random_bits`, in fewer operations."""
    return _hash(low, high, index) >> np.uint32(16)


@subroutine
def _hash(low: Any, high: Any, index: Any) -> Any:
    x = np.uint32(index + low)
    x = np.uint32((x ^ (x >> np.uint32(16))) * np.uint32(0x7FEB352D))
    x = np.uint32(x + high)
    return np.uint32((x ^ (x >> np.uint32(15))) * np.uint32(0x846CA68B))
