"""Detects whether `load_state_dict` has given a wrapped model other weights since the last round.

The weights are compared by a probe: a few numbers of each parameter. Copying the probe after a round costs microseconds
and does not make the host wait for its GPU. The probe's checksum is computed only on demand, as after a load.
`NewStart` acts on the result.
"""

import warnings
from collections.abc import Collection
from enum import Enum
from math import prod
from zlib import crc32

from torch import Tensor, nn

from decentral.errors import find_stack_level
from decentral.interface.weight_sample import WeightSample
from decentral.runtime.bitwise_equality import to_bytes
from decentral.runtime.replica.flat_model import FlatModel
from decentral.runtime.transport.groups.node_ranks import NodeRanks

PROBED_NUMBERS = 32
"""How many numbers of each parameter the probe holds, at most. They are evenly spaced."""


class Load(Enum):
    """What was loaded between two rounds. The members are in order from the smallest change to the largest."""

    NOTHING = "nothing, or weights that were put back afterwards, as after an evaluation of their moving average"
    SAME = "the weights that the algorithm's state belongs to; other ranks may have loaded other ones than theirs"
    OTHER = "other weights"


class LoadDetector:
    """Records the loads into one model, from a call of `watch` to the next `end_round`.

    Attributes:
        is_watching: whether loads are recorded now.
        has_news: whether a load has been noted that the owner has not handled yet; the owner may set it to False.
        has_state: whether the algorithm's state was loaded since the last round.
        saved_checksums: checksums of the weights that the loaded state belongs to; None if they are unknown.
    """

    def __init__(self, model: FlatModel) -> None:
        self._model = model
        # Saved states hold checksums of exactly these elements: evenly spaced ones of each flattened parameter.
        flat_shapes = [(prod(block.shape),) for block in model.layout]
        self._sample = WeightSample(flat_shapes, PROBED_NUMBERS, model.x.device, seed=None)
        self._has_loaded = False  # whether `classify` has found weights loaded without the algorithm's state
        self._has_warned = False
        self._reference = self._probe()  # of the weights when `watch` was last called
        self.end_round()

    def end_round(self) -> None:
        """Forget the recorded loads, and record none until the next `watch`. Call this after each round."""
        self._follows_load = self._has_loaded  # whether weights were also loaded before the last round
        self._has_loaded = False
        self.is_watching = False
        self._forget_loads()

    def watch(self) -> None:
        """Record loads anew from now on, and assume that the algorithm's state belongs to the present weights."""
        self._reference = self._probe()
        self.is_watching = True
        self._forget_loads()

    def _forget_loads(self) -> None:
        self._before_loads: list[int] = []  # the weights' checksum before each load
        self._loaded_modules: set[nn.Module | None] = set()  # the modules that the latest load has reached
        self.saved_checksums: Collection[int] | None = None
        self.has_news = False
        self.has_state = False
        self._has_outdated_state = False

    def see_load(self, module: nn.Module | None = None) -> None:
        """Note that `module` is about to be loaded; pass None if tensors are written without `load_state_dict`."""
        if not self.is_watching:
            return
        # One load calls this once for each submodule, so a module that is seen again begins another load.
        if not self._loaded_modules or module in self._loaded_modules:
            self._before_loads.append(self._read_checksum())
            self._loaded_modules.clear()
        self._loaded_modules.add(module)
        self.has_news = True

    def see_state(self, checksums: Collection[int] | None) -> None:
        """Note that the algorithm's state was loaded, for weights with one of `checksums`; None fits any weights."""
        self.saved_checksums = checksums
        self.has_news = True
        self.has_state = True

    def see_outdated_state(self) -> None:
        """Note that the algorithm has worked on loaded weights, so that no later load can match its state."""
        self._has_outdated_state = True

    def has_loaded_weights(self) -> bool:
        """Return whether weights were loaded since the last round that the algorithm's state may not belong to."""
        if self.has_state:
            return not self._fits_saved_state()
        return self._has_outdated_state or (bool(self._before_loads) and self._compare() is not Load.NOTHING)

    def has_other_weights(self) -> bool:
        """Return whether the probe has changed since the last round, by a load or in any other way."""
        return self._read_checksum() != self._compute_checksum(self._reference)

    def list_checksums(self) -> list[int]:
        """Return the checksums of the weights that the algorithm's state belongs to; empty after a load of others."""
        if self.classify() is Load.OTHER:
            return []
        checksums = [self._read_checksum()]
        if not self.has_state:
            checksums.append(self._compute_checksum(self._reference))
        if self._model.held_vector is not self._model.x:  # the model holds the average, and messages have moved x
            checksums.append(self._compute_checksum(self._sample.take(self._model.x)))
        return checksums

    def classify(self) -> Load:
        """Return what was loaded since the last round.

        If weights were loaded before the last round too, the load counts as a part of the script's step, and the result
        is `Load.NOTHING`.
        """
        if self.has_state:
            return Load.SAME if self._fits_saved_state() else Load.OTHER
        if self._has_outdated_state:
            return Load.OTHER
        load = self._compare() if self._before_loads else Load.NOTHING
        self._has_loaded = load is not Load.NOTHING
        if self._follows_load and load is Load.OTHER and not self._has_warned:
            self._has_warned = True
            warnings.warn(
                "weights were loaded after consecutive steps, so the load counts as part of the step, like weight "
                "clamping; to restart the algorithm from loaded weights, take one step without a load first",
                stacklevel=find_stack_level(),
            )
        return Load.NOTHING if self._follows_load else load

    def classify_together(self, ranks: NodeRanks) -> Load:
        """Return the largest result of `classify` among the node's ranks, each of which probes only its share."""
        loads: list[Load] = [*Load]
        largest_index = ranks.max("the first step after a load", loads.index(self.classify()))
        return loads[int(largest_index)]

    def _fits_saved_state(self) -> bool:
        return self.saved_checksums is None or self._read_checksum() in self.saved_checksums

    def _compare(self) -> Load:
        """Classify the recorded loads by comparing the checksums at `watch`, before each load, and now."""
        now = self._read_checksum()
        reference = self._compute_checksum(self._reference)
        if {now, *self._before_loads} == {reference}:
            return Load.SAME
        is_put_back = now == self._before_loads[0] and len(set(self._before_loads)) > 1
        return Load.NOTHING if now == reference or is_put_back else Load.OTHER

    def _probe(self) -> Tensor:
        return self._sample.take(self._model.held_vector)

    def _read_checksum(self) -> int:
        self._model.read_parameters()
        return self._compute_checksum(self._probe())

    def _compute_checksum(self, probe: Tensor) -> int:
        return crc32(to_bytes(probe.to(self._model.dtype)).numpy().data)
