"""The table of the codes that streams can send. A new code needs a subclass of `StreamCode` and a line here."""

from decentral.compression.block_levels import BlockLevels
from decentral.compression.stream_code import StreamCode

CODES: dict[int, StreamCode] = {
    16: BlockLevels(16),
    8: BlockLevels(8),
    4: BlockLevels(4),
    2: BlockLevels(2),
    1: BlockLevels(1),
}
"""The codes by their key, a number from 1 to 255. Users give the key as the option `bits`, and messages carry it.

A key is the bits that the code takes for a number, or a free number near that. The length of a message always comes
from the code's `count_bytes`. Under `bits: auto`, streams choose among 1, 2, 4 and 8 alone.
"""
FULL_BITS = 16
"""The key of the code that carries a fragment's numbers themselves. Streams of all other codes send differences."""
