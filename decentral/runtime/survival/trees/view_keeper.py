"""Runs the `Views` of a real rank. Threads take part in each epoch, whatever the script is doing meanwhile."""

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from math import inf
from threading import Condition, Lock, Thread
from time import monotonic
from typing import cast

import torch

from decentral.errors import LostNeighborError
from decentral.runtime.events import NodeEvent
from decentral.runtime.launch.world import World
from decentral.runtime.state_serialization import write_bytes
from decentral.runtime.survival.protocol.activity import compute_silence_s
from decentral.runtime.survival.protocol.liveness import Liveness
from decentral.runtime.survival.protocol.membership import Membership
from decentral.runtime.survival.protocol.notices import Report
from decentral.runtime.survival.protocol.rank_edge import RankEdge
from decentral.runtime.survival.protocol.surviving_neighbors import SurvivingNeighbors
from decentral.runtime.survival.trees.lanes import Result
from decentral.runtime.survival.trees.mail import Mail, to_content
from decentral.runtime.survival.trees.views import View, Views
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.store.operations import add_prefix, raise_number, read_number, read_values
from decentral.runtime.vital_threads import make_vital

LOOK_S = 0.05
"""Seconds between two looks at the node's links."""
_LATEST = "latest"


def name_results(passes: int) -> str:
    """Return the topic of the message with the last results of a pass; `passes` counts that one too."""
    return f"results {passes}"


class ViewKeeper:
    """Gives the views the news of the membership and of the job's store, and acts on their conclusions.

    Args:
        run: the number of the run in this job.
        starting: as for `Views`.

    Attributes:
        changed: holds the membership's lock, under which `views` is used. It is notified of each conclusion.
    """

    def __init__(
        self,
        world: World,
        run: int,
        membership: Membership[RankEdge],
        lock: Lock,
        starting: Mapping[int, tuple[int, ...]],
    ) -> None:
        self.changed = Condition(lock)
        self.views = Views(membership, starting)
        self.mail = Mail()
        self._world = world
        self._membership = membership
        self._store = add_prefix(world.store, f"views/{run}")
        self._ending = world.open_ending(run)
        self._view = self.views.view  # whose mail is open
        self._last_results: Mapping[str, Result] = {}
        self._served: set[object] = set()  # the links over which they were sent
        self._recorded_epoch = 0
        self._short_since_s = inf  # of the quorum
        self._has_told = False
        self._is_waiting = False  # whether the thread that steps waits for other nodes
        self._failure: LostNeighborError | None = None
        self._is_closed = False
        self._thread = Thread(target=make_vital(self._serve), name="views", daemon=True)
        membership.on_report = self._receive

    def start(self, neighbors: SurvivingNeighbors) -> None:
        """Begin to follow the node's links."""
        self._neighbors = neighbors
        neighbors.before_close = self._close
        self._thread.start()

    def _receive(self, report: Report) -> None:
        self.views.update()
        self.views.receive(report)
        self._follow_view()

    def _follow_view(self) -> None:
        """End the waits for the messages of a view that the node has left. The caller holds the lock."""
        if self._view is not self.views.view and self._view is not None:
            self.mail.close(self._view.epoch)
        self._view = self.views.view
        self.changed.notify_all()

    def change(self, call: Callable[[Views], object]) -> None:
        """Call a method of the views."""
        with self.changed:
            call(self.views)
            self._follow_view()

    def finish(self, last_results: Mapping[str, Result]) -> bool:
        """Call `Views.finish`, and keep the results for members that lack them. The caller holds the lock."""
        if is_finished := self.views.finish():
            self._last_results = last_results
            self._served = set()
            self._follow_view()
        return is_finished

    @contextmanager
    def awaiting_others(self) -> Iterator[None]:
        """Within the context, neighbors do not take this node for stuck, and it gives up those that are."""
        self._is_waiting = True
        try:
            with self._membership.activity.join_collective():
                yield
        finally:
            self._is_waiting = False

    def wait(self) -> None:
        """Wait for news, or for a moment. The caller holds the lock.

        Raises:
            LostNeighborError: the run has ended with another node's error, or with a partition.
        """
        self.check()
        self.changed.wait(LOOK_S)

    def check(self) -> None:
        """Raise as `wait` does."""
        if self._failure is not None:
            raise self._failure

    def wait_for_view(self) -> View | None:
        """Return the view once the node may work in it; None if the node is evicted. The caller holds the lock."""
        while not (self.views.is_settled or self._membership.is_evicted):
            self.wait()
        return None if self._membership.is_evicted else self.views.view

    def confirm(self) -> bool:
        """Return whether the node's last pass stands, whatever happens to the node. No other script need call this."""
        views = self.views
        transport = self._world.transport
        deadline_s = monotonic() + transport.timeout_s
        with self.awaiting_others(), self.changed:
            while not (views.is_confirmed or self._membership.is_evicted or self._is_closed or self._failure):
                # An exit that would give it the quorum is in the store by then.
                if monotonic() > min(deadline_s, self._short_since_s + compute_silence_s(transport)):
                    break
                if views.is_settled:
                    views.begin_epoch()
                    self._follow_view()
                if not views.is_confirmed:
                    self.changed.wait_for(lambda: views.is_confirmed, LOOK_S)  # members that are behind get time
            return views.is_confirmed and not self._membership.is_evicted

    def _serve(self) -> None:
        while not self._is_closed:
            try:
                if self._is_waiting:  # at other times, a link may have ended with the job
                    self._neighbors.review_links(gives_up_stuck=True)
                    if not self.views.is_settled:
                        self._neighbors.readmission.call_missing()
            except LostNeighborError as error:
                self._failure = error
                self._neighbors.leave(str(error))
            if self.views.is_outdated:
                self._neighbors.leave("the others have gone on without it", needs_state=True)
            self._send_last_results()
            with suppress(StoreError):
                self._record_view()
                self._seek_quorum()
            with self.changed:
                self.views.update()
                if self._view is not self.views.view:
                    self._follow_view()
                self.changed.wait(LOOK_S)

    def _send_last_results(self) -> None:
        with self.changed:
            edges = [cast(RankEdge, edge) for edge in self.views.behind if edge not in self._served]
            self._served.update(edges)
            view, passes, results = self.views.view, self.views.passes, self._last_results
        if edges and view is not None:
            content = to_content(write_bytes(None, {name: torch.cat([*parts]) for name, parts in results.items()}))
            for edge in edges:
                self.mail.send(edge.collective, view.epoch, name_results(passes), content)

    def _record_view(self) -> None:
        """Tell the store of the view that the node has entered last, for `Views.note_exits`."""
        for electorate in self.views.electorates[-1:]:
            if (epoch := electorate[0]) > self._recorded_epoch:
                self._recorded_epoch = epoch
                self._store.set(str(epoch), json.dumps(electorate))
                raise_number(self._store, _LATEST, epoch)

    def _seek_quorum(self) -> None:
        """If the node lacks the quorum, look for exits, and leave once there is no hope."""
        if self.views.has_quorum or not self._is_waiting:
            self._short_since_s = inf
            self._has_told = False
            return
        transport = self._world.transport
        self._short_since_s = min(self._short_since_s, monotonic())
        waited_s = monotonic() - self._short_since_s
        if waited_s > transport.connect_timeout_s or self._ending.is_training_over():
            self._neighbors.leave("it reaches too few nodes to go on", needs_state=True)
        elif waited_s > transport.patience_s and not self._has_told:
            self._has_told = True
            line = (
                f"node {self._world.rank} reaches too few nodes to go on, since the missing ones may be training "
                f"beyond a network partition; it waits for them for {transport.connect_timeout_s:g} s"
            )
            self._world.notify(NodeEvent(line, "no_quorum", {"node": self._world.rank}))
        for epoch, _, _ in self.views.electorates[-1:]:
            keys = [*map(str, range(epoch + 1, read_number(self._store, _LATEST) + 1))]
            later = [json.loads(text) for text in read_values(self._store, keys) if text is not None] if keys else []
            ends = [*map(Liveness(self._world.store).read_end, range(self._world.size))]
            self.change(partial(Views.note_exits, read_end=ends.__getitem__, later=later))

    def _close(self) -> None:
        """Pass on whether the last pass stands, and stop."""
        self._is_closed = True
        self.change(Views.begin_epoch)
        self._thread.join()
        if self._view is not None:
            self.mail.close(self._view.epoch)
