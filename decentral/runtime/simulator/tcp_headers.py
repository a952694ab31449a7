"""The cost of the headers of TCP, IP and Ethernet on a link.

A rate in virtual time is the rate of payload in full packets. So only a packet that is not full costs extra.
"""

from math import ceil

PACKET_PAYLOAD_BYTES = 1448
PACKET_HEADER_BYTES = 66
PAYLOAD_SHARE = PACKET_PAYLOAD_BYTES / (PACKET_PAYLOAD_BYTES + PACKET_HEADER_BYTES)
"""The share of a link's nominal rate that is left for payload if all packets are full."""


def count_charged_bytes(nbytes: int) -> int:
    """Return the bytes to charge for a message: its size, plus the header cost of a last packet that is not full."""
    packets = ceil(nbytes / PACKET_PAYLOAD_BYTES)
    return round((nbytes + packets * PACKET_HEADER_BYTES) * PAYLOAD_SHARE)
