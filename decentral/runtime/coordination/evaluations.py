"""Decides when the real processes of an asynchronous run meet to evaluate their snapshots.

A meeting ends a segment. The clock runs until the last message has arrived, so that none travels for free. To keep that
cost small, meetings are seldom, and a node steps on until it need not wait long for any other. Nodes learn of each
other from posts in the job's store, which a thread writes and reads, so that no step waits for the store.
"""

import json
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from threading import Event, Thread
from typing import NamedTuple

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.store.timed_store import OPTIONAL, SilentStoreError

MEETING_EVERY_S = 5.0
"""Seconds of training after which nodes meet even though they have room for more snapshots."""
COMPARED_MEETING_EVERY_S = 60.0
"""The same in a comparison, where an early meeting would be a large part of the time to the target."""
MAX_WAITING_SHARE = 0.02
"""After a meeting, nodes train until their wait for it is at most this share of the time since."""
_CLOSING_S = 2.0  # how long the end of a segment waits for the board's thread, since the store's host may be silent


class Post(NamedTuple):
    """What a node tells the others. Only `steps` holds beyond the `segment`."""

    segment: int = 0
    steps: int = 0  # 0 in a timed run, which needs no count
    step_s: float | None = None  # its mean seconds for a step, set once it is ready to meet
    has_stopped: bool = False


def is_called(segment: int, posts: Sequence[Post]) -> bool:
    """Whether any node has called a meeting at the end of a segment."""
    return any(post.segment == segment and post.step_s is not None for post in posts)


def may_stop(own: Post, others: Sequence[Post]) -> bool:
    """Whether a node stops for a meeting: all nodes are ready, and those that are much slower have stopped."""
    if own.step_s is None or any(post.segment != own.segment for post in others):
        return False
    return all(post.has_stopped or (post.step_s is not None and post.step_s <= 2 * own.step_s) for post in others)


class Board:
    """The posts of the nodes that train together.

    Args:
        store: a part of the job's store that holds only the posts.
        list_living: returns the nodes that train together with `node`.
        is_compared: whether the run is a part of a comparison.

    Attributes:
        every_s: seconds of training after which nodes meet even though they have room for more snapshots.
        own: this node's post, which the training thread replaces.
        others: the other nodes' posts, as last read; None before a segment's first reading.
        is_lost: whether the store is gone, so that `others` stays None.
    """

    def __init__(
        self, store: Store, node: int, list_living: Callable[[], Collection[int]], *, is_compared: bool
    ) -> None:
        self.every_s = COMPARED_MEETING_EVERY_S if is_compared else MEETING_EVERY_S
        self._store = store
        self._node = node
        self._list_living = list_living
        self._written: Post | None = None
        self._present: set[int] = set()  # the nodes that are known to have a post
        self._is_urgent = Event()
        self.own = Post()
        self.others: list[Post] | None = None
        self.is_lost = False

    def announce(self, post: Post) -> None:
        """Replace this node's post, and have it written without the usual pause."""
        self.own = post
        self._is_urgent.set()

    @contextmanager
    def follow(self, on_reading: Callable[[list[Post]], None], choose_pause_s: Callable[[], float]) -> Iterator[None]:
        """Keep the posts up to date within the context. The board's thread passes all of them to `on_reading`."""
        is_closed = Event()

        def keep_updating() -> None:
            while not is_closed.is_set() and not self.is_lost:
                try:
                    with suppress(SilentStoreError):  # its host may answer again
                        self.others = others = self._exchange_posts()
                        on_reading([self.own, *others])
                except StoreError:
                    self.others = None
                    self.is_lost = True
                self._is_urgent.wait(choose_pause_s())
                self._is_urgent.clear()

        self.others = None
        thread = Thread(target=keep_updating, name="decentral board", daemon=True)
        thread.start()
        try:
            yield
        finally:
            is_closed.set()
            self._is_urgent.set()
            thread.join(_CLOSING_S)

    def _exchange_posts(self) -> list[Post]:
        """Write this node's post if it has changed, and return those of the others."""
        own = self.own
        if own != self._written:
            self._store.set(_name_key(self._node), json.dumps(own))
            self._written = own
        others = set(self._list_living()) - {self._node}
        # torch's own stores would wait for a key that is missing.
        self._present |= {node for node in others - self._present if self._store.check([_name_key(node)])}
        keys = [_name_key(node) for node in others & self._present]
        texts = self._store.multi_get(keys) if keys else []
        posts = [Post(*json.loads(text)) for text in texts if text]
        return posts + [Post()] * (len(others) - len(posts))


def _name_key(node: int) -> str:
    return f"{node}{OPTIONAL}"
