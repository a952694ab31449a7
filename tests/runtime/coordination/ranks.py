"""The `Coordination` of each of some nodes, over a store in this process."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from torch.distributed import HashStore

from decentral.runtime.coordination.barrier import Members
from decentral.runtime.coordination.ending import Ending
from decentral.runtime.coordination.rank import Coordination
from decentral.runtime.coordination.reporter import Reporter
from decentral.runtime.coordination.reports import Reports

PATIENCE_S = 20.0


@contextmanager
def coordinate(nodes: int, list_living: Callable[[], Mapping[int, int]] | None = None) -> Iterator[list[Coordination]]:
    """Yield the coordinations, whose reporters run within the context. By default all nodes live."""
    store = HashStore()
    members = Members(list_living or (lambda: dict.fromkeys(range(nodes), 0)))
    reporters = [Reporter(Reports(store, 0, nodes), node) for node in range(nodes)]
    for reporter in reporters:
        reporter.start()
    try:
        yield [Coordination(reporter, Ending(store), members) for reporter in reporters]
    finally:
        for reporter in reporters:
            reporter.close()
