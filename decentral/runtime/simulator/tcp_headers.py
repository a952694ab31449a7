"""What the headers of TCP, IP and Ethernet take of a link. A rate in virtual time is what full packets leave."""

from math import ceil

PACKET_PAYLOAD_BYTES = 1448
PACKET_HEADER_BYTES = 66
PAYLOAD_SHARE = PACKET_PAYLOAD_BYTES / (PACKET_PAYLOAD_BYTES + PACKET_HEADER_BYTES)
"""Of a link's nominal rate, what full packets leave for messages."""


def count_charged_bytes(nbytes: int) -> int:
    """Return the bytes in full packets that take as long as a message, whose last packet has a whole header."""
    packets = ceil(nbytes / PACKET_PAYLOAD_BYTES)
    return round((nbytes + packets * PACKET_HEADER_BYTES) * PAYLOAD_SHARE)
