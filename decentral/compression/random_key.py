"""The key of a message, and the streams of random numbers that follow from it; see `primitives/random_words.py`."""

from typing import TYPE_CHECKING, NamedTuple

from decentral.primitives.random_words import mix_stream

if TYPE_CHECKING:  # `tree_hook` needs no `Peer`, whose import takes half a second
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
    def of(cls, peer: "Peer", message: int = 0) -> "RandomKey":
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
            state = mix_stream(state ^ (word & _MASK))
        return state
