"""Records a node's steps for those that rejoin, and replays such records.

A record is as long as one message of the trees. It has the results that came down them, from which any node decodes the
mean gradient, and what the script has done before the optimizer's step: the factor by which it has clipped or unscaled
that mean, and the learning rates.
"""

from collections import deque
from collections.abc import Sequence
from math import isnan
from typing import Any, NamedTuple
from weakref import WeakSet

import torch

from decentral.compression.trees.memory import TreeMemory
from decentral.runtime.handover import OF_EACH_RANK, Handover
from decentral.runtime.replica.user_optimizer import UserOptimizer
from decentral.runtime.state_serialization import pack, read_bytes, unpack, write_bytes
from decentral.runtime.survival.node import SurvivingNode
from decentral.runtime.survival.trees.edits import Means, list_rates, use_rates
from decentral.runtime.survival.trees.lanes import ReplayLanes, Result
from decentral.runtime.trees.average import TreeAverage
from decentral.runtime.trees.buckets import GradientBucket
from decentral.runtime.trees.place import TreeRank
from decentral.topology.trees.packing import Packing


class Reader:
    """The records that one node has yet to get. Any thread may pop them.

    Args:
        room_bytes: if so many are waiting, the node falls behind. It then gets no further one.
    """

    def __init__(self, room_bytes: int) -> None:
        self._room_bytes = room_bytes
        self._steps = deque[bytes]()

    def add(self, step: bytes) -> bool:
        """Keep a record; return whether there is room for more."""
        self._steps.append(step)
        return sum(map(len, self._steps.copy())) < self._room_bytes

    def pop_steps(self) -> list[bytes]:
        return [self._steps.popleft() for _ in range(len(self._steps))]


class _Pass(NamedTuple):
    """A finished pass, until the optimizer steps."""

    trees: TreeAverage
    results: Sequence[Result]
    means: Means


class Journal:
    """Belongs to the thread that steps."""

    def __init__(self, node: SurvivingNode, local: UserOptimizer, buckets: Sequence[GradientBucket]) -> None:
        self._node = node
        self._local = local
        self._buckets = buckets
        self._parameters = [parameter for bucket in buckets for parameter in bucket.parameters]
        self._readers: WeakSet[Reader] = WeakSet()
        self._pass: _Pass | None = None
        self._decoders: dict[tuple[str, float], TreeAverage] = {}  # the last that was used, by packing and bits

    @property
    def is_recording(self) -> bool:
        """Whether any node awaits the next step."""
        return bool(self._readers)

    def hand_over(self) -> Handover:
        """Return the node's state, which is valid until its next step."""
        self._local.model.read_parameters()
        return self._node.hand_over()

    def take_snapshot(self) -> tuple[Handover, Reader]:
        """Return a copy of the node's state, and what gets the records of its steps from now on."""
        state = self.hand_over()
        constants = set(state.list_constants())
        copies = {name: tensor.to("cpu", copy=name not in constants) for name, tensor in state.tensors.items()}
        reader = Reader(2 * sum(tensor.nbytes for name, tensor in copies.items() if name not in constants))
        self._readers.add(reader)
        return Handover(state.document, copies), reader

    def see_pass(self, trees: TreeAverage, results: Sequence[Result], means: Means) -> None:
        """Note a pass that has finished while the journal `is_recording`."""
        if trees.place.nodes == 1:  # a node alone has no messages
            self._readers.clear()
        else:
            self._pass = _Pass(trees, results, means)

    def see_step(self) -> None:
        """Record the step that the optimizer is about to take."""
        last, self._pass = self._pass, None
        if last is None or not self._readers:
            return
        if isnan(factor := last.means.find_factor()):
            self._readers.clear()
            return
        record = {
            "round": self._node.round,
            "packing": last.trees.place.packing.to_json(),
            "bits": last.trees.meter.bits,
            "masks": last.trees.masks.sizes,
            "results": [torch.cat([*result]) for result in last.results],
            "factor": factor,
            "has_gradient": [parameter.grad is not None for parameter in self._parameters],
            "rates": list_rates(self._local.example.param_groups),
        }
        step = write_bytes(*pack(record, "step"))
        for reader in [*self._readers]:
            if not reader.add(step):
                self._readers.discard(reader)

    def load(self, snapshot: Handover) -> None:
        """Take the weights and the optimizer's state of another node's `take_snapshot`."""
        shared = {name: holder for name, holder in self._node.shared.items() if name in OF_EACH_RANK}
        trees = {name: tree for name, tree in snapshot.document["shared"].items() if name in shared}
        Handover(snapshot.document | {"shared": trees}, snapshot.tensors).restore(self._node.state, shared)
        self._local.model.point_at(self._node.x)

    def replay(self, step: bytes) -> None:
        """Take a step that another node has recorded."""
        record = unpack(*read_bytes(step), None)
        self._decode(record)
        for parameter, has_gradient in zip(self._parameters, record["has_gradient"], strict=True):
            parameter.grad = parameter.grad if has_gradient else None
        self._local.begin_round(record["round"])
        with use_rates(self._local.example.param_groups, record["rates"]):
            self._local.step_plainly(None, None)
        for parameter in self._parameters:
            parameter.grad = None

    def _decode(self, record: dict[str, Any]) -> None:
        """Give the parameters their gradients. All else that the stages compute of zeros is dropped."""
        key = record["packing"], record["bits"]
        if key not in self._decoders:
            lanes = ReplayLanes(self._node.x.device)
            trees = TreeAverage(TreeRank(Packing.parse(key[0]), 0), key[1], lanes, self._local.model.parameters)
            trees.meter.omit_review()
            trees.bucket_bytes = torch.inf
            self._decoders = {key: trees}
        trees = self._decoders[key]
        assert isinstance(trees.lanes, ReplayLanes)
        trees.lanes.results = iter(record["results"])
        trees.masks.assume(record["masks"])
        memory = TreeMemory()
        for index, bucket in enumerate(self._buckets):
            for parameter in bucket.parameters:
                parameter.grad = None
            mean = bucket.join()
            trees.average(mean, index, bucket.parameters, bucket.matrices, memory)
            memory.errors.clear()
            mean.mul_(record["factor"])
