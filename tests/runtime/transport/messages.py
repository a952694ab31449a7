"""Messages as tests of drivers and links send them."""

from decentral.interface.peer import ExchangeMessages, Payload


def both_ways(payload: Payload, neighbors: tuple[int, ...]) -> ExchangeMessages:
    """The same payload to all neighbors, and one from each."""
    return ExchangeMessages.broadcast(payload, neighbors, neighbors)
