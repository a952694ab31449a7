"""What free-running streams cost at a model's real size: processor time, memory, and the steps of a pass.

`decentral bench large` measures the first two; docs/results/streaming.md has its figures and their hardware.
"""

from math import ceil

NUMBER_S = 2.6e-9
"""Seconds of a core for one number of one exchange, without the copies of the node's own thread."""
BYTE_S = 0.35e-9
"""The same for a byte that is sent or received."""
MESSAGE_S = 0.4e-3
"""The same for a message that is sent or received, whatever its size."""
ROOM_SHARE, ROOM_NUMBERS = 0.25, 1 << 21
"""Snapshots and changes of one step take this share of the model, or as many numbers if that is more."""


def count_room(fragments: int, parameters: int) -> int:
    """Return how many of a model's fragments a node exchanges at most from one of its steps to the next."""
    return ceil(fragments * max(ROOM_SHARE, ROOM_NUMBERS / parameters))


def compute_pass_s(parameters: int, fragments: int, members: int, bits: int) -> float:
    """Return the seconds of a core that a member takes for a pass over a model in one stream."""
    messages = 4 * (members - 1) / members  # for each fragment, sent and received
    return parameters * (NUMBER_S + messages * bits / 8 * BYTE_S) + fragments * messages * MESSAGE_S
