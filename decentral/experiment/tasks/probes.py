"""Call the user's model or loss on inputs that training would not give it, and which it may therefore refuse."""

from collections.abc import Iterator
from contextlib import contextmanager


class RefusedProbeError(Exception):
    """The user's code failed on a probe, such as a batch of one sample. The prober goes on without the answer."""


@contextmanager
def probing() -> Iterator[None]:
    """Turn any error into a `RefusedProbeError`, since the user's code may raise errors of any class.

    Only calls of the user's code belong in this context, so that an error of decentral is never taken for a refusal.
    """
    try:
        yield
    except Exception as error:
        raise RefusedProbeError from error
