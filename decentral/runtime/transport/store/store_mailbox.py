"""Short texts from rank to rank through the job's store, read by a thread while the rank computes or waits."""

from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from threading import Thread

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.errors import DecentralError, LostNeighborError
from decentral.runtime.transport.store.timed_store import TimedStore, wait_for_keys

END, _MISSING = "end", "missing"
_POSTING_S = 1.0
_FOR_EVER = timedelta(days=30)


def post_text(store: Store, rank: int, to: int, text: str) -> None:
    """Send a text from one rank to the mailbox of another; raises LostNeighborError if the store cannot be reached."""
    try:
        number = store.add(f"sent/{to}", 1)
        # If the last sender was killed before it set its text, the mailbox would wait for that one for ever.
        if number > 1 and not wait_for_keys(store, [f"message/{to}/{number - 1}"], _POSTING_S):
            store.compare_set(f"message/{to}/{number - 1}", "", _MISSING)
        store.set(f"message/{to}/{number}", text)
    except RuntimeError as error:
        raise LostNeighborError(f"node {rank} cannot reach node {to} through the store") from error


class StoreMailbox:
    """Mailbox of one rank, which sleeps in the store until a text arrives.

    Args:
        store: store of this purpose alone, the same at all ranks.
        handle: called with each text, in the mailbox's thread.
        on_failure: called with the exception that ended the thread, if one did.

    Attributes:
        store: a client for that thread, since a wait blocks all users of the same one.
    """

    def __init__(
        self, name: str, store: Store, rank: int, handle: Callable[[str], None], on_failure: Callable[[Exception], None]
    ) -> None:
        self._main, self._rank = TimedStore(lambda: store, _POSTING_S), rank
        self.store = store.clone()  # type: ignore[attr-defined]
        self._handle, self._on_failure = handle, on_failure
        self._thread = Thread(target=self._listen, name=name, daemon=True)

    def start(self) -> None:
        """Start to read; texts to an earlier process of this rank are skipped."""
        self._first = int(self._main.add(f"sent/{self._rank}", 0)) + 1
        self._thread.start()

    def post(self, to: int, text: str) -> None:
        """Send a text to a rank, from any thread but the mailbox's own.

        Raises:
            LostNeighborError: the store cannot be reached.
        """
        post_text(self._main, self._rank, to, text)

    def reply(self, to: int, text: str) -> None:
        """Send a text as `post` does, from the mailbox's thread."""
        post_text(self.store, self._rank, to, text)

    def _listen(self) -> None:
        number = self._first
        try:
            while (text := self._next(number)) != END:
                if text != _MISSING:
                    self._handle(text)
                number += 1
        except (DecentralError, OSError, RuntimeError) as error:
            self._on_failure(error)

    def _next(self, number: int) -> str:
        key = f"message/{self._rank}/{number}"
        self.store.wait([key], _FOR_EVER)
        text: str = self.store.get(key).decode()
        self.store.delete_key(f"message/{self._rank}/{number - 1}")  # the next sender looks for this one
        return text

    def close(self, timeout_s: float) -> None:
        """Stop reading, once what has arrived is handled."""
        with suppress(LostNeighborError):  # the store is gone, and the thread has ended
            self.post(self._rank, END)
        # A thread that wakes in the store while the interpreter shuts down would abort the process.
        if self._thread.is_alive():
            self._thread.join(timeout_s)
