"""Finds the cause of an error in its text, where torch or Python raise one class for many causes.

gloo raises a plain RuntimeError for a timeout, a closed connection and a wrong argument alike, and the errors of
torch's store carry no `errno`. If a text changes, the error is not lost: callers show or raise an error that they do
not recognize as it is.

Needed by: tests/runtime/launch/test_world.py
Upstream: No report is known. It needs a class of errors for each of these causes, or an `errno`.
"""

from enum import Enum, auto


class ConnectionFailure(Enum):
    """How a connection of gloo or of a store has failed."""

    TIMEOUT = auto()
    CLOSED = auto()
    REFUSED = auto()


_CONNECTION_TEXTS = {
    "Timed out waiting": ConnectionFailure.TIMEOUT,
    "Application timeout": ConnectionFailure.TIMEOUT,
    "timed out": ConnectionFailure.TIMEOUT,
    "Timeout": ConnectionFailure.TIMEOUT,
    "Wait timeout": ConnectionFailure.TIMEOUT,
    "wait timeout": ConnectionFailure.TIMEOUT,
    "Connection closed by peer": ConnectionFailure.CLOSED,
    "Connection reset by peer": ConnectionFailure.CLOSED,
    "Connection refused": ConnectionFailure.REFUSED,
    "Broken pipe": ConnectionFailure.CLOSED,
}
"""The first of these texts that an error contains decides."""


def find_connection_failure(error: BaseException) -> ConnectionFailure | None:
    """Return how a connection has failed, according to an error of torch.distributed; None for other errors."""
    message = str(error)
    return next((failure for text, failure in _CONNECTION_TEXTS.items() if text in message), None)


def is_broken_pipe(error: BaseException) -> bool:
    """Return whether the client of a TCPStore has written to a connection that the store's host has closed."""
    return "Broken pipe" in str(error)


def is_port_in_use(error: BaseException) -> bool:
    """Return whether a TCPStore could not listen, since another program has its port."""
    return "EADDR" in str(error)


def is_about_unused_parameters(error: BaseException) -> bool:
    """Return whether DDP has failed because some parameters got no gradient in the last backward pass."""
    return "Expected to have finished reduction" in str(error)


def is_missing_event_loop(error: BaseException) -> bool:
    """Return whether a coroutine has called asyncio, although no event loop of asyncio runs it."""
    return "no running event loop" in str(error)


def is_random_draw_in_vmap(error: BaseException) -> bool:
    """Return whether `torch.func.vmap` has refused a function because it draws random numbers."""
    return "randomness" in str(error)
