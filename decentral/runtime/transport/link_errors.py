"""The errors of broken links and collectives, and the few words that say how a connection has failed."""

import re
from contextlib import AbstractContextManager

from decentral.errors import LostNeighborError
from decentral.patches.error_texts import ConnectionFailure, find_connection_failure

NO_ANSWER = "no answer"
ALTERED = "a message was altered in transit"
CLOSED = "connection closed"
_FAILURE_WORDS = {
    ConnectionFailure.TIMEOUT: NO_ANSWER,
    ConnectionFailure.CLOSED: CLOSED,
    ConnectionFailure.REFUSED: "connection refused",
}


class BrokenLinkError(Exception):
    """A link failed; the message says how, in a few words."""

    @staticmethod
    def of_thread(error: Exception) -> "BrokenLinkError":
        """Return the error with which a link fails after any error of a thread that serves it."""
        if isinstance(error, BrokenLinkError):
            return error
        broken = BrokenLinkError(f"this rank's thread for the link failed with {type(error).__name__}: {error}")
        broken.__cause__ = error
        return broken


class ExcludedRankError(BrokenLinkError):
    """The others go on without this rank, although it runs."""


class BrokenCollectiveError(LostNeighborError):
    """A call of torch.distributed needs a rank that is lost. It ends the job, also under `survive`."""

    @classmethod
    def of_call(cls, call: str, reason: str) -> "BrokenCollectiveError":
        """Return the error for the function of torch.distributed with the name `call`."""
        return cls(
            f"`torch.distributed.{call}` needs all the ranks that started the job, but {reason}; remove the call under "
            "`survive`: `decentral.evaluate_averaged` averages the models of the live nodes, and `decentral.node_mesh` "
            "has the ranks of one node"
        )


class LinkErrors(AbstractContextManager[None]):
    """Context that turns a RuntimeError of torch into a BrokenLinkError with a short message."""

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, RuntimeError):
            raise BrokenLinkError(describe_error(error)) from error


def describe_error(error: Exception) -> str:
    """Describe an error of gloo in a few words."""
    return describe_connection_error(error) or str(error).splitlines()[0][:120]


def describe_connection_error(error: Exception) -> str | None:
    """Describe in a few words how a connection failed; return None for other errors."""
    if (of_hook := find_broken_link(error)) is not None:
        return of_hook
    failure = find_connection_failure(error)
    return None if failure is None else _FAILURE_WORDS[failure]


def find_broken_link(error: Exception) -> str | None:
    """Return the message of a BrokenLinkError in a hook of DDP, which torch has turned into this error; else None."""
    wrapped = re.search(f"{BrokenLinkError.__name__}: (.+)", str(error))
    return None if wrapped is None else wrapped[1]
