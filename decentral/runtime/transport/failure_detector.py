"""Lets a rank that waits in a collective ask why another one is late, which need not be its neighbor.

The questions pass through the store, as the collectives' agreements do. Steps can do without both.
"""

from collections.abc import Iterable
from enum import StrEnum
from threading import Lock
from typing import Any

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.config import Transport
from decentral.errors import LostNeighborError
from decentral.runtime.transport.activity import RESPONSE_S, compute_silence_s
from decentral.runtime.transport.membership import Membership
from decentral.runtime.transport.notices import EVERY_EXCHANGE
from decentral.runtime.transport.store_mailbox import StoreMailbox, post_text, wait_for_keys


class Status(StrEnum):
    """Why a rank is late."""

    ON_ITS_WAY = "on its way"  # it computes, or waits for another rank
    STUCK = "stuck"  # it has computed for `timeout_s`; or the store is gone
    SILENT = "silent"


class Responder:
    """Answers for one rank, in a thread of its own.

    Args:
        store: that of the `FailureDetector`s.
        lock: of all calls of the membership.
    """

    def __init__(self, store: Store, membership: Membership[Any], lock: Lock) -> None:
        self._membership, self._lock = membership, lock
        self._mailbox = StoreMailbox("responder", store, membership.node, self._answer, lambda _: None)
        self._mailbox.start()
        store.set(f"answers/{membership.node}", "1")

    def _answer(self, text: str) -> None:
        key, waited_s = text.split()
        with self._lock:
            self._membership.leave_if_lagging(EVERY_EXCHANGE, float(waited_s))
            status = Status.STUCK if self._membership.activity.is_stuck else Status.ON_ITS_WAY
        self._mailbox.store.set(key, status)

    def close(self) -> None:
        """Stop answering."""
        self._mailbox.close(RESPONSE_S)


class FailureDetector:
    """Asks other ranks why they are late.

    Args:
        store: of this run and purpose alone.

    Attributes:
        first_question_s: seconds of waiting after which to ask, so that a silent rank costs `patience_s` in all.
    """

    def __init__(self, store: Store, rank: int, transport: Transport) -> None:
        self.first_question_s = compute_silence_s(transport) - RESPONSE_S
        self._store, self._rank = store, rank

    def ask(self, ranks: Iterable[int], waited_s: float = 0.0) -> dict[int, Status]:
        """Ask some ranks at once, for which this one has waited so long."""
        found = dict.fromkeys(ranks, Status.STUCK)
        try:
            question = self._store.add("questions", 1)
            starting = {rank for rank in found if not self._store.check([f"answers/{rank}"])}
            found |= dict.fromkeys(starting, Status.ON_ITS_WAY)
            keys = {rank: f"answer/{question}/{rank}" for rank in found.keys() - starting}
            for rank, key in keys.items():
                post_text(self._store, self._rank, rank, f"{key} {waited_s}")
            wait_for_keys(self._store, [*keys.values()], RESPONSE_S)
            for rank, key in keys.items():
                found[rank] = Status(self._store.get(key).decode()) if self._store.check([key]) else Status.SILENT
                self._store.delete_key(key)
        except (LostNeighborError, RuntimeError):
            return found  # without the store, only timeouts decide
        return found
