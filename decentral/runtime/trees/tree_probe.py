"""Times all-reduces of test messages along the trees, and lets all ranks agree on numbers. All ranks call each method.

The buckets of a step would not do: their time also has the codec's work, and the wait for slower ranks.
"""

from collections.abc import Callable, Sequence
from time import perf_counter

import torch
from torch import Tensor

from decentral.compression.trees.bit_choice import TreeLinks
from decentral.runtime.transport.gpu.devices import synchronize
from decentral.runtime.trees.lanes import LANES, Lanes, ThreadLanes
from decentral.runtime.trees.place import TreeRank
from decentral.topology.trees.hops import Stage, Transfer, plan_byte_hops

_PINGS = 3
_FIRST_BYTES = 1 << 13
_LARGEST_BYTES = (1 << 18, 1 << 23)
"""The range within which the largest message on a lane is as large as the model."""
_GROWTH = 16  # largest factor between the sizes of two successive messages
_PROBING_S = 0.3


class TreeProbe:
    """Uses the lanes between two steps, and waits for the device.

    Args:
        max_in_node: returns the largest number of a node's ranks, if they hold shards and so have no lanes between
            them.
    """

    def __init__(self, place: TreeRank, lanes: Lanes, max_in_node: Callable[[float], float]) -> None:
        self._place = place
        self._lanes = lanes
        self._max_in_node = max_in_node

    def wait_for_lanes(self) -> None:
        """Return once all buckets that this rank has submitted are averaged."""
        self._run([[]] * LANES)

    def agree(self, numbers: Sequence[float]) -> list[float]:
        """Return the maximum of each number over all ranks."""
        parent, children = self._place.find_relatives()
        parents = [] if parent is None else [parent]
        rows = torch.tensor([numbers] * (1 + len(children)), dtype=torch.float64, device=self._lanes.device)
        own = rows.new_empty(len(numbers))
        of_all = torch.empty_like(own) if parents else own
        stages = [
            Stage(_do_nothing, receives=[*zip(children, rows[1:], strict=True)]),
            Stage(lambda: torch.amax(rows, 0, out=own), [(rank, own) for rank in parents]),
            Stage(_do_nothing, receives=[(rank, of_all) for rank in parents]),
            Stage(_do_nothing, [(child, of_all) for child in children]),
        ]
        self._run([stages])
        return [self._max_in_node(number) for number in of_all.tolist()]

    def measure(self, model_bytes: int) -> TreeLinks:
        """Return the times of the trees, the same on all ranks. Messages grow until they take long enough."""
        (largest,) = self.agree([min(max(model_bytes / LANES, _LARGEST_BYTES[0]), _LARGEST_BYTES[1])])
        latency_s = min(self._time(len(self._place.packing.weights), 1) for _ in range(_PINGS))
        enough_s = max(_PROBING_S, 2 * latency_s)
        nbytes = _FIRST_BYTES
        while (spent_s := self._time(nbytes, LANES) - latency_s) < enough_s / 2 and nbytes < int(largest):
            nbytes = int(min(nbytes * _GROWTH, nbytes * enough_s / max(spent_s, 1e-6), largest))
        spent_s = min(spent_s, self._time(nbytes, LANES) - latency_s)
        overlap = LANES if isinstance(self._lanes, ThreadLanes) else 1
        return TreeLinks(latency_s, max(spent_s, 0.0) / (LANES * nbytes), overlap)

    def _time(self, nbytes: int, copies: int) -> float:
        """Return the seconds for which the slowest rank takes part in some simultaneous all-reduces of `nbytes`."""
        jobs = [self._list_stages(nbytes) for _ in range(copies)]
        self.agree([0.0])  # so that all begin together
        began_s = perf_counter()
        self._run(jobs)
        return self.agree([perf_counter() - began_s])[0]

    def _list_stages(self, nbytes: int) -> list[Stage[Tensor]]:
        place = self._place
        hops, buffer_bytes = plan_byte_hops(place.packing, place.node, nbytes)
        buffer = torch.zeros(buffer_bytes, dtype=torch.uint8, device=self._lanes.device)

        def view(transfers: Sequence[Transfer]) -> list[tuple[int, Tensor]]:
            return [(place.find_counterpart(node), buffer[start:stop]) for node, start, stop in transfers]

        return [Stage(_do_nothing, view(hop.sends), view(hop.receives)) for hop in hops]

    def _run(self, jobs: Sequence[Sequence[Stage[Tensor]]]) -> None:
        nothing = torch.empty(0, device=self._lanes.device)
        for future in [self._lanes.submit(lambda run, stages=stages: run(stages), nothing) for stages in jobs]:  # type: ignore[misc]
            future.wait()
        synchronize(self._lanes.device)


def _do_nothing() -> None:
    """Stand for the computation of a stage that has none."""
