"""Tells whether `load_state_dict` has given a wrapped model other weights since the last round.

A few numbers of each parameter stand for the weights. Copying them after a round costs microseconds and makes no host
wait for its GPU; they are read only if something was loaded.
"""

import warnings
from collections.abc import Collection
from enum import Enum
from zlib import crc32

import torch
from torch import Tensor, nn

from decentral.errors import find_stack_level
from decentral.integrations.loop.model.flat_model import FlatModel
from decentral.runtime.bitwise_equality import to_bytes
from decentral.runtime.transport.groups.node_ranks import NodeRanks

PROBED_NUMBERS = 32
"""Of each parameter."""


class Load(Enum):
    """What was loaded between two rounds."""

    NOTHING = "nothing, or weights that were put back afterwards, as after an evaluation of their moving average"
    SAME = "the weights that the algorithm's state belongs to; other ranks may have loaded other ones than theirs"
    OTHER = "other weights"


class LoadDetector:
    """Follows the loads of one model from a round to the next.

    Attributes:
        has_news: True if something was loaded since the last `classify`.
        has_state: True if the algorithm's state was loaded too.
        saved_checksums: of the weights that this state belongs to; None if they are unknown.
    """

    def __init__(self, model: FlatModel) -> None:
        self._model = model
        positions = [
            block.start + index * size // min(size, PROBED_NUMBERS)
            for block in model.layout
            for size in [torch.Size(block.shape).numel()]
            for index in range(min(size, PROBED_NUMBERS))
        ]
        self._positions = torch.tensor(positions, dtype=torch.int64).to(model.x.device)
        self._has_loaded = False  # whether `classify` has found a load of weights alone
        self._has_warned = False
        self.reset()

    def reset(self) -> None:
        """Begin anew after a round."""
        self._follows_load = self._has_loaded
        self._has_loaded = False
        self.forget_loads()

    def forget_loads(self) -> None:
        """Take the present weights for those that the algorithm's state belongs to."""
        self._after_round = self._probe()
        self._before_loads: list[int] = []  # checksums
        self._loaded_modules: set[nn.Module | None] = set()  # by the latest load
        self.saved_checksums: Collection[int] | None = None
        self.has_news = self.has_state = False
        self._has_outdated_state = False

    def see_load(self, module: nn.Module | None = None) -> None:
        """Note that a module is about to be loaded; None if tensors are written without `load_state_dict`."""
        if not self._loaded_modules or module in self._loaded_modules:
            self._before_loads.append(self._read_checksum())
            self._loaded_modules.clear()
        self._loaded_modules.add(module)
        self.has_news = True

    def see_state(self, checksums: Collection[int] | None) -> None:
        """Note that the algorithm's state was loaded; it is that of weights with one of these checksums, or of any."""
        self.saved_checksums = checksums
        self.has_news = True
        self.has_state = True

    def see_outdated_state(self) -> None:
        """Note that the algorithm has worked on loaded weights, so that its state fits no weights that follow."""
        self._has_outdated_state = True

    def has_loaded_weights(self) -> bool:
        """Return whether the model has weights that were loaded since the last round, without the algorithm's state."""
        if self.has_state:
            return not self._fits_saved_state()
        return self._has_outdated_state or (bool(self._before_loads) and self._compare() is not Load.NOTHING)

    def has_other_weights(self) -> bool:
        """Return whether the probed numbers differ from those after the last round, also if nothing was loaded."""
        return self._read_checksum() != self._compute_checksum(self._after_round)

    def list_checksums(self) -> list[int]:
        """Return the checksums of the weights that the algorithm's state belongs to; none if others were loaded."""
        if self.classify() is Load.OTHER:
            return []
        checksums = [self._read_checksum()]
        if not self.has_state:
            checksums.append(self._compute_checksum(self._after_round))
        if self._model.held_vector is not self._model.x:  # the average; messages have moved the own weights since
            checksums.append(self._compute_checksum(self._model.x.index_select(0, self._positions)))
        return checksums

    def classify(self) -> Load:
        """Return what was loaded since the last round."""
        if self.has_state:
            return Load.SAME if self._fits_saved_state() else Load.OTHER
        if self._has_outdated_state:
            return Load.OTHER
        load = self._compare() if self._before_loads else Load.NOTHING
        self._has_loaded = load is not Load.NOTHING
        if self._follows_load and load is Load.OTHER and not self._has_warned:
            self._has_warned = True
            warnings.warn(
                "weights were loaded after consecutive steps, so the loading counts as part of the step, as clamping "
                "does; for the algorithm to start anew from them, leave one step without a load before",
                stacklevel=find_stack_level(),
            )
        return Load.NOTHING if self._follows_load else load

    def classify_together(self, ranks: NodeRanks) -> Load:
        """Return the largest change that `classify` finds at a rank of the node, each of which has probed its share."""
        loads: list[Load] = [*Load]
        return loads[int(ranks.max("the first step after a load", loads.index(self.classify())))]

    def _fits_saved_state(self) -> bool:
        return self.saved_checksums is None or self._read_checksum() in self.saved_checksums

    def _compare(self) -> Load:
        now = self._read_checksum()
        after_round = self._compute_checksum(self._after_round)
        if {now, *self._before_loads} == {after_round}:
            return Load.SAME
        is_put_back = now == self._before_loads[0] and len(set(self._before_loads)) > 1
        return Load.NOTHING if now == after_round or is_put_back else Load.OTHER

    def _probe(self) -> Tensor:
        return self._model.held_vector.index_select(0, self._positions)

    def _read_checksum(self) -> int:
        self._model.read_parameters()
        return self._compute_checksum(self._probe())

    def _compute_checksum(self, probe: Tensor) -> int:
        return crc32(to_bytes(probe.to(self._model.dtype)).numpy().data)
