"""Random generators: one independent stream per (seed, node, purpose), the same in every driver and process."""

from threading import RLock
from zlib import crc32

import numpy as np

GLOBAL_GENERATOR_LOCK = RLock()
"""Held while a node seeds torch's global generator and draws from it, or reads or sets its state: nodes may be threads.

Python 3.11 may collect garbage while torch reads the state. A second thread that uses it then deadlocks the process.
"""


def build_generator(seed: int, node: int, purpose: str) -> np.random.Generator:
    """Build the NumPy generator of one purpose at one node; `node=-1` is the stream that all nodes share."""
    return np.random.default_rng(np.random.SeedSequence([seed, node + 1, crc32(purpose.encode())]))


def derive_seed(seed: int, node: int, purpose: str) -> int:
    """Derive a 63-bit seed from the same stream, for generators that take one integer (torch)."""
    return int(build_generator(seed, node, purpose).integers(2**63))


def build_turn_generator(seed: int, turn: int, purpose: str) -> np.random.Generator:
    """Build the generator of one turn of a schedule, shared by all nodes and independent of earlier turns."""
    return np.random.default_rng(np.random.SeedSequence([seed, crc32(purpose.encode()), turn]))
