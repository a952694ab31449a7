"""The processor time and the memory that asynchronous streams take, as functions of the model's size.

The streams limit their memory by `count_room`. Virtual time and `decentral explain` estimate time by `compute_pass_s`.
`decentral bench large` measures both.
"""

from math import ceil

NUMBER_S = 2.6e-9
"""Seconds of a core for one number of one exchange, without the copies of the node's own thread."""
BYTE_S = 0.35e-9
"""Seconds of a core for a byte that is sent or received."""
MESSAGE_S = 0.4e-3
"""Seconds of a core for a message that is sent or received, whatever its size."""
ROOM_SHARE = 0.25
"""The share of the model that the snapshots and changes of one step may take."""
ROOM_NUMBERS = 1 << 21
"""How many numbers the snapshots and changes of one step may take in any case, which matters for small models."""


def count_room(fragments: int, parameters: int) -> int:
    """Return how many of a model's fragments a node exchanges at most from one of its steps to the next."""
    return ceil(fragments * max(ROOM_SHARE, ROOM_NUMBERS / parameters))


def compute_pass_s(parameters: int, fragments: int, members: int, bits: int) -> float:
    """Return the seconds of a core that one member spends on exchanging all fragments once, in one stream."""
    messages = 4 * (members - 1) / members  # for each fragment, sent and received
    return parameters * (NUMBER_S + messages * bits / 8 * BYTE_S) + fragments * messages * MESSAGE_S
