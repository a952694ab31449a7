"""The passes of one rank: each is finished, or undone, to be repeated in the next view.

    view = average.open()
    average.add(bucket), for each bucket
    tally = average.finish(...)       # None: the buckets are spoilt, and the codec's memory is as before

Each view has a `TreeAverage` of its own, which knows nothing of failures.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import NamedTuple, cast

import torch
from torch import Tensor
from torch.futures import Future

from decentral.compression.trees.bit_choice import BitSetting
from decentral.compression.trees.bucket import ByteHops, take_maxima
from decentral.compression.trees.matrix import Matrix
from decentral.compression.trees.memory import TreeMemory
from decentral.errors import LostNeighborError
from decentral.runtime.state_serialization import read_bytes
from decentral.runtime.survival.protocol.rank_edge import RankEdge
from decentral.runtime.survival.trees.lanes import ViewLanes
from decentral.runtime.survival.trees.mail import join_letter, to_content
from decentral.runtime.survival.trees.microbatches import divide
from decentral.runtime.survival.trees.view_keeper import ViewKeeper, name_results
from decentral.runtime.survival.trees.views import View
from decentral.runtime.transport.frames import RunInfo
from decentral.runtime.transport.groups.spanning_tree import choose_parents
from decentral.runtime.transport.link_errors import BrokenLinkError
from decentral.runtime.trees.accumulation import Accumulation
from decentral.runtime.trees.average import TreeAverage
from decentral.runtime.trees.place import TreeRank
from decentral.topology.trees.hops import plan_byte_hops
from decentral.topology.trees.packing import Packing
from decentral.topology.trees.routes import Routes

_LANE_ERRORS = BrokenLinkError, RuntimeError  # a future of torch turns any error into the second


class Tally(NamedTuple):
    """What the members have told each other with a pass."""

    flags: list[bool]  # whether any of them has set each
    numbers: dict[int, list[float]]  # by member


class SurvivingAverage:
    """Averages buckets of gradients over the members of the present view. Only the thread that steps calls it.

    Args:
        routes: among all nodes.
        get_memory: returns the codec's memory, which a load may replace between two passes.
        on_view: called with each view that the node begins to work in.

    Attributes:
        view: that `open` has returned last.
        trees, lanes: of the last view; at first those of a node alone.
        seconds: that the members take for a microbatch, by which `claim` divides them. A new view empties it.
        keeps_results: whether `lanes.list_results` is to work for the next pass.
        is_timed: whether fixed bits go without a probe of the links.
    """

    def __init__(
        self,
        run: RunInfo,
        keeper: ViewKeeper,
        routes: Routes,
        bits: BitSetting,
        parameters: Sequence[Tensor],
        get_memory: Callable[[], TreeMemory],
        on_view: Callable[[View], None],
    ) -> None:
        self._run = run
        self._keeper = keeper
        self._views = keeper.views
        self._routes = routes
        self._bits = bits
        self._parameters = parameters
        self._get_memory = get_memory
        self._on_view = on_view
        self._accumulation = Accumulation()
        self._saved = TreeMemory()  # as it was before the pass under way
        self._under_way: list[Future[Tensor]] | None = None  # None until a pass has begun
        self.seconds: dict[int, float] = {}
        self.view: View | None = None
        self.keeps_results = False
        self.is_timed = False
        self.lanes = ViewLanes(0, {}, keeper.mail, -1, parameters[0].device)
        self._build_trees(Routes.of_complete_graph(1).packing, 0)

    def _build_trees(self, packing: Packing, place: int) -> None:
        self.trees = TreeAverage(TreeRank(packing, place), self._bits, self.lanes, self._parameters)
        self.trees.bucket_bytes = torch.inf  # the reducer has cut the buckets
        self.trees.accumulation = self._accumulation
        self._accumulation.forget()

    @property
    def _is_void(self) -> bool:
        """Whether the node has left the view of the pass under way."""
        return self.view is None or self.view is not self._views.view

    def open(self) -> View | None:
        """Wait until the node may work in a view, and return that; None if the node is evicted.

        Raises:
            LostNeighborError: the run has ended with another node's error.
        """
        with self._keeper.awaiting_others():
            while True:
                with self._keeper.changed:
                    view = self._keeper.wait_for_view()
                    edges = cast(dict[int, RankEdge], dict(self._views.links))
                if view is None or view is self.view or self._enter(view, edges):
                    self.view = view
                    return view

    def _enter(self, view: View, edges: dict[int, RankEdge]) -> bool:
        """Build the trees of a view; return False if it has ended meanwhile."""
        if (packing := self._agree_on_packing(view, edges)) is None:
            return False
        self.lanes.close()
        places = {node: place for place, node in enumerate(view.neighbors)}
        links = {places[node]: edge.collective for node, edge in edges.items()}
        self.lanes = ViewLanes(places[self._run.node], links, self._keeper.mail, view.epoch, self.lanes.device)
        self._build_trees(packing, places[self._run.node])
        if self.is_timed or view.epoch:
            self.trees.meter.omit_review()
        self.seconds = {}
        self._on_view(view)
        return True

    def _agree_on_packing(self, view: View, edges: dict[int, RankEdge]) -> Packing | None:
        """Return the trees that the first member packs, since machines may differ in the last bits of a solver."""
        node = self._run.node
        mail = self._keeper.mail
        parents = choose_parents(min(view.neighbors), view.neighbors)
        if (parent := parents[node]) is None:
            text = self._routes.select(view.neighbors).packing.to_json().encode()
        elif (letter := mail.take(view.epoch, "packing", parent)) is not None:
            text = join_letter(letter)
        else:
            return None
        for child, edge in edges.items():
            if parents[child] == node:
                mail.send(edge.collective, view.epoch, "packing", to_content(text))
        return Packing.parse(text.decode())

    def claim(self, count: int) -> tuple[list[int], int]:
        """Open a view, and claim the node's next microbatch of so many in the step, if it has one left.

        Returns:
            All that the node has claimed for this pass, and how many more it is to compute in this view.
        """
        while (view := self.open()) is not None:
            with self._keeper.changed:
                if self._views.is_settled and not self._is_void:
                    is_first = view.passes == self._views.passes
                    claims = view.claims if is_first else dict.fromkeys(view.neighbors, ())
                    share = divide(count, claims, self.seconds)[self._run.node]
                    self._views.claims = share[: len(self._views.claims) + 1]
                    return self._views.claims, len(share) - len(self._views.claims)
        return [], 0

    def _begin(self) -> list[Future[Tensor]]:
        """Return the futures of the pass under way, and begin one if there is none."""
        if self._under_way is None:
            self._under_way = []
            self._saved = self._get_memory().clone(self._saved)
            self.lanes.begin_pass(keeps_all=self.keeps_results)
        return self._under_way

    def add(self, gradient: Tensor, parameters: Sequence[Tensor], matrices: tuple[Matrix, ...]) -> None:
        """Begin to average the next bucket in the open view; see `TreeAverage.average`."""
        under_way = self._begin()
        try:
            if not self._is_void:
                with self._keeper.awaiting_others():  # a step may begin with a probe of the links
                    future = self.trees.average(gradient, len(under_way), parameters, matrices, self._get_memory())
                under_way.append(future)
        except _LANE_ERRORS:
            if not self._is_void:
                raise

    def finish(self, flags: Sequence[bool], numbers: Sequence[float]) -> Tally | None:
        """Wait for the outcome of the pass, after its last bucket; return None if it is undone.

        A pass may have no bucket, and then only agrees on its tally.

        Raises:
            LostNeighborError: as for `open`, or nothing has arrived for too long.
        """
        futures = self._begin()
        self._under_way = None
        with suppress(BrokenLinkError):  # of lanes that have failed, as `futures` tell
            if not self._is_void:
                futures.append(self._send_tally(flags, numbers))
        with self._keeper.awaiting_others():
            is_finished = self._wait_for_outcome(futures)
        if not is_finished:
            self._undo(futures)
            return None
        assert self.view is not None
        tally = futures[-1].value()
        any_flags = tally[: len(flags)]
        rows = tally[len(flags) :].clone().view(torch.float64).view(-1, len(numbers))
        by_member = zip(self.view.neighbors, rows.tolist(), strict=True)
        return Tally([*map(bool, any_flags.tolist())], dict(by_member))

    def _send_tally(self, flags: Sequence[bool], numbers: Sequence[float]) -> Future[Tensor]:
        """Begin to collect the tally, beside the last buckets and in no more hops than they take."""
        place = self.trees.place
        rows = torch.zeros(place.nodes, len(numbers), dtype=torch.float64, device="cpu")
        rows[place.node] = rows.new_tensor(numbers)
        own = torch.cat([rows.new_tensor(flags, dtype=torch.uint8), rows.view(-1).view(torch.uint8)])
        hops = ByteHops(*plan_byte_hops(place.packing, place.node, len(own)), len(own))
        buffer = own.new_empty(hops.buffer_bytes)
        tally = buffer[: len(own)].copy_(own)
        return self.lanes.submit_beside(lambda run: run(hops.list_stages(buffer, take_maxima)), tally)

    def _wait_for_outcome(self, futures: list[Future[Tensor]]) -> bool:
        keeper = self._keeper
        nbytes = sum(parameter.nbytes for parameter in self._parameters)
        patience_s = self._run.nodes * self._run.allowed_s(nbytes)
        deadline_s = monotonic() + patience_s
        all_done = torch.futures.collect_all(futures)
        all_done.add_done_callback(partial(_notify, keeper))
        with keeper.changed:
            while not self._is_void:
                if all_done.done():
                    self.lanes.check()
                    if keeper.finish(self.lanes.list_last_results()):
                        return True
                elif self._views.is_behind and self.view is not None:
                    letter = keeper.mail.find(self.view.epoch, name_results(self._views.passes + 1))
                    if letter is not None:
                        self.lanes.finish_with(read_bytes(join_letter(letter))[1])
                        self._views.abandon_links()
                if not self._views.is_settled:
                    deadline_s = monotonic() + patience_s
                elif monotonic() > deadline_s:
                    raise LostNeighborError(
                        f"node {self._run.node} has waited {patience_s:.0f} s for the gradients of nodes that answer; "
                        "all nodes must run the same backward passes, or raise timeout_s"
                    )
                keeper.wait()
        return False

    def _undo(self, futures: Sequence[Future[Tensor]]) -> None:
        for future in futures:  # the lanes write the memory until they have noticed
            with suppress(*_LANE_ERRORS):
                future.wait()
        self._get_memory().restore(self._saved)
        self._saved = TreeMemory()
        self._keeper.check()

    def close(self) -> None:
        """End the lanes."""
        self.lanes.close()


def _notify(keeper: ViewKeeper, _: object) -> None:
    with keeper.changed:
        keeper.changed.notify_all()
