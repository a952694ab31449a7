"""A job of the real `Views`, hops and shares of microbatches, in which a seed decides the order of all events.

A message holds, for each of its bytes, the microbatches that have been added up in it. A node's *history* has the
microbatches and the view of each pass that it has applied.
"""

from collections import deque
from collections.abc import Callable, Iterator
from functools import cache, partial
from itertools import combinations
from random import Random
from typing import Any

import networkx as nx

from decentral.runtime.survival.protocol.edges import Edge
from decentral.runtime.survival.protocol.notices import Electorate, Notice
from decentral.runtime.survival.trees.microbatches import divide
from decentral.runtime.survival.trees.views import NO_STATE, View, Views
from decentral.topology.trees.hops import Hop, plan_byte_hops
from decentral.topology.trees.routes import Routes

GRAPHS = [nx.complete_graph(2), nx.complete_graph(3), nx.complete_graph(4), nx.cycle_graph(5), nx.path_graph(4)]
MICROBATCHES = 5
PASSES = 5
BYTES = 3
Terms = tuple[int, ...]


@cache
def plan(neighbors: tuple[tuple[int, tuple[int, ...]], ...], node: int) -> tuple[list[Hop], int]:
    packing = Routes.of_complete_graph(5).select(dict(neighbors)).packing
    return plan_byte_hops(packing, [*dict(neighbors)].index(node), BYTES)


class End(Edge):
    """One end of a link. Notices and data keep their own order, and overtake each other."""

    other: "End"

    def __init__(self, owner: "Node", neighbor: int) -> None:
        super().__init__(neighbor)
        self.owner = owner
        self.is_cut = False
        self.notices = deque[Notice]()
        self.data = deque[tuple[int, Any, Any]]()

    def send(self, notice: Notice) -> None:
        if not self.is_cut:
            self.other.notices.append(notice)

    def send_data(self, epoch: int, topic: object, content: object) -> None:
        if not self.is_cut:
            self.other.data.append((epoch, topic, content))

    def close(self) -> None:
        self.is_open = False
        self.is_cut = self.other.is_cut = True


class Node:
    """Stands for a process with its membership."""

    def __init__(self, job: "Job", node: int) -> None:
        self.job = job
        self.node = node
        self.version = 0
        self.is_evicted = self.is_frozen = False
        self.ends: dict[int, End] = {}
        self.history: list[tuple[Terms, int]] = []
        self.mail: dict[tuple[int, Any], deque[Any]] = {}
        self.last_results: list[Terms] = []
        self.guest: Node | None = None
        self.served: set[Edge] = set()
        self.script: Iterator[bool] = self._train()
        self.views: Views

    @property
    def open_edges(self) -> list[End]:
        return [end for end in self.ends.values() if end.is_open]

    def leave(self) -> None:
        """Die or be left out; either way the state is lost."""
        self.is_evicted = True
        self.is_frozen = False
        self.version += 1
        self.job.ends[self.node] = self.version
        for end in self.open_edges:
            end.close()
        self.views.update()

    def take_data(self, end: End) -> None:
        epoch, topic, content = end.data.popleft()
        self.mail.setdefault((epoch, topic), deque()).append(content)

    def take_notice(self, end: End) -> None:
        self.views.update()
        self.views.receive(end.notices.popleft())  # type: ignore[arg-type]

    def notice_end(self, end: End) -> None:
        end.close()
        self.views.update()

    def tend(self) -> None:
        """Do what the thread of `ViewKeeper` does."""
        views = self.views
        for end in set(views.behind) - self.served:
            self.served.add(end)
            end.send_data(views.view.epoch, ("results", views.passes), self.last_results)  # type: ignore[attr-defined, union-attr]
        if views.is_outdated:
            self.leave()
        elif not views.has_quorum:
            later = [each for epoch, each in self.job.recorded.items() if epoch > views.electorates[-1][0]]
            views.note_exits(lambda node: self.job.ends.get(node, 0), later)

    def _train(self) -> Iterator[bool]:
        """Yield after each small piece of work whether it was one, and not a wait."""
        views = self.views
        own: list[int] = []
        while views.passes < PASSES or not views.is_confirmed:
            if not views.is_settled:
                yield False
                continue
            if views.passes == PASSES:
                views.begin_epoch()
                yield True
                continue
            view = views.view
            assert view is not None
            claims = view.claims if view.passes == views.passes else dict.fromkeys(view.neighbors, ())
            share = divide(MICROBATCHES, claims, {})[self.node]
            views.claims = share[: len(views.claims) + 1]
            own = views.claims.copy()
            yield True
            if own == share and (yield from self._average(view, tuple(own))):
                self.served = set()
                self.history.append((self.last_results[0], view.epoch))
                self.job.check(self)
                yield from self._serve_guest()

    def _serve_guest(self) -> Iterator[bool]:
        """Pause between two passes for a node that comes back, if its last process was no member of the first."""
        views = self.views
        guest, self.guest = self.guest, None
        if guest is None or views.passes == PASSES or guest.node in views.electorates[0][1]:
            return
        while not views.is_confirmed:
            if views.is_settled:
                views.begin_epoch()
            for _ in range(5):
                yield False
        self.job.bring_back(guest, self)

    def _average(self, view: View, own: Terms) -> Any:
        views = self.views
        members = [*view.neighbors]
        hops, size = plan(tuple(view.neighbors.items()), self.node)
        buffer: list[Terms] = [own] * BYTES + [()] * (size - BYTES)
        links: Any = dict(views.links)
        given = None
        for hop in hops if views.view is view else ():
            for _, start, stop, inbox, children in hop.sums:
                for place in range(start, stop):
                    terms = [buffer[inbox + child * (stop - start) + place - start] for child in range(children)]
                    buffer[place] = tuple(sorted(sum(terms, buffer[place])))
            for other, start, stop in hop.sends if given is None else ():
                links[members[other]].send_data(view.epoch, self.node, buffer[start:stop])
                yield True
            for other, start, stop in hop.receives:
                while given is None and not self.mail.get((view.epoch, members[other])):
                    if views.view is not view:
                        return False
                    if views.is_behind and (letters := self.mail.get((view.epoch, ("results", views.passes + 1)))):
                        given = letters[0]
                        views.abandon_links()
                    yield given is not None
                if given is None:
                    buffer[start:stop] = self.mail[view.epoch, members[other]].popleft()
        while views.view is view:
            if views.finish():
                self.job.rolled += given is not None
                self.last_results = given or buffer[:BYTES]
                return True
            yield False
        self.job.undone += 1
        return False


class Job:
    """Runs one schedule, and checks after each pass that the living nodes have one history."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.graph = GRAPHS[seed % len(GRAPHS)]
        self.nodes = [Node(self, node) for node in self.graph]
        self.ends: dict[int, int] = {}  # as in the job's store
        self.recorded: dict[int, Electorate] = {}  # likewise; it reaches all sides of a partition
        self.rolled = self.undone = self.returned = 0
        for first, second in self.graph.edges:
            self._link(self.nodes[first], self.nodes[second])
        starting = {node: tuple(sorted(self.graph[node])) for node in self.graph}
        for node in self.nodes:
            node.views = Views(node, starting)

    @property
    def living(self) -> list[Node]:
        return [node for node in self.nodes if not node.is_evicted]

    def check(self, node: Node) -> None:
        assert node.last_results == [tuple(range(MICROBATCHES))] * BYTES, "a pass has not each microbatch once"
        for other in self.living:
            common = max(min(len(node.history), len(other.history)) - 1, 0)  # a last pass may not be confirmed
            assert node.history[:common] == other.history[:common], "two sides have gone on"

    def _link(self, first: Node, second: Node) -> None:
        one, other = End(first, second.node), End(second, first.node)
        one.other, other.other = other, one
        first.ends[second.node], second.ends[first.node] = one, other

    def _mend(self, first: Node, second: Node) -> None:
        ends = [*filter(None, (first.ends.get(second.node), second.ends.get(first.node)))]
        if first.is_frozen or second.is_frozen or any(end.is_open for end in ends):
            return
        self._link(first, second)
        first.views.update()
        second.views.update()

    def bring_back(self, guest: Node, host: Node) -> None:
        views = host.views
        is_member = any(guest.node in members for _, members, _ in views.electorates)
        if not guest.is_evicted or is_member or (guest.node in host.ends and host.ends[guest.node].is_open):
            return
        guest.is_evicted = False
        guest.version += 1
        guest.history = host.history.copy()
        guest.views = Views(guest, {})
        guest.mail = {}
        guest.script = guest._train()
        self._link(guest, host)
        guest.views.resume(views.passes, views.electorates)
        views.begin_epoch()
        self.returned += 1

    def _harm(self) -> None:
        random = self.random
        node = random.choice(self.living)
        kind = random.choice(["kill", "freeze", "partition", "cut"])
        if kind == "kill" and len(self.living) > 1:
            node.leave()
            return
        node.is_frozen |= kind == "freeze"
        side = {other.node for other in self.nodes if random.random() < 0.5} if kind == "partition" else {node.node}
        ends = [
            end for each in self.living for end in each.open_edges if each.node in side and end.neighbor not in side
        ]
        for end in ends[:1] if kind == "cut" else ends:
            end.is_cut = end.other.is_cut = True
            for queue in (end.notices, end.data, end.other.notices, end.other.data):
                for _ in range(random.randint(0, len(queue))):
                    queue.pop()

    def _list_events(self) -> list[Callable[[], object]]:
        events: list[Callable[[], object]] = []
        for node in self.living:
            if node.is_frozen:
                continue
            events += [node.tend, partial(next, node.script, None)]
            for end in node.open_edges:
                if end.notices:
                    events.append(partial(node.take_notice, end))
                elif end.is_cut:
                    events.append(partial(node.notice_end, end))
                if end.data:
                    events.append(partial(node.take_data, end))
        return events

    def _help(self, *, links_any: bool) -> None:
        first, second = self.random.sample(self.nodes, 2)
        first.is_frozen = False
        if not second.is_evicted and (links_any or self.graph.has_edge(first.node, second.node)):
            if not first.is_evicted:
                self._mend(first, second)
            else:
                second.guest = first

    def run(self) -> None:
        """Harm the job, then mend all links, and wait until all living nodes have confirmed the last pass."""
        random = self.random
        span = 60 * len(self.nodes) ** 2
        moments = {random.randrange(span) for _ in range(random.randint(1, 4))}
        moments |= {moment + random.randrange(30) for moment in moments if random.random() < 0.3}
        eagerness = random.choice([0.0, 0.01, 0.05])
        for moment in range(200 * span):
            if not self.living or all(node.views.passes == PASSES and node.views.is_confirmed for node in self.living):
                return
            if moment in moments:
                self._harm()
            if random.random() < (0.05 if moment > span else eagerness):
                self._help(links_any=moment > span)
            if events := self._list_events():
                random.choice(events)()
            self.recorded |= {node.views.electorates[-1][0]: node.views.electorates[-1] for node in self.living}
        states = [(node.node, node.views.passes, node.views.electorates) for node in self.living]
        raise AssertionError(f"the job stands still: {states}")


def check_schedule(seed: int) -> Job:
    job = Job(seed)
    try:
        job.run()
        assert all(node.views.passes != NO_STATE for node in job.living)
        for first, second in combinations(job.living, 2):
            assert first.history == second.history, "two nodes end with other models"
    except AssertionError as error:
        error.add_note(f"seed {seed}")
        raise
    return job
