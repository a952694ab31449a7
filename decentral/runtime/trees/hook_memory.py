"""What a rank of a bare hook keeps from step to step, and the form in which it is saved:

    {"step": 60, "errors": {"rank_3": (ranks_per_node, {place of a parameter in the model: its error})}}

`torch.distributed.checkpoint` takes equal keys for replicas, so the errors stand under their rank. And it loads into
the structure of a fresh state, so they are within a tuple, which it stores as one value. Without error feedback,
`errors` is an empty list. With `bits="auto"`, a further key `bits` has the choice, or None.

Release 0.5 saved a list of errors, in the order in which DDP's first buckets had their parameters.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from decentral.compression.trees.bit_choice import AUTO, BitSetting
from decentral.compression.trees.block_codes import has_error_feedback
from decentral.compression.trees.memory import TreeMemory
from decentral.errors import ConfigError
from decentral.patches.checkpoint_callers import list_keys_being_loaded

_IN_ORDER_OF_BUCKETS = 0
"""In place of `ranks_per_node`, marks the errors of release 0.5 that no step has assigned to parameters yet."""

SavedErrors = tuple[int, dict[int, Tensor]]


class HookMemory:
    """Holds a rank's `TreeMemory`, and gives loaded errors to their parameters.

    The errors of another rank, or of nodes with another number of ranks, are left out. They are rounding errors that
    this rank does not owe, and a rank without errors gives an unbiased mean too.
    """

    def __init__(self) -> None:
        self.current = TreeMemory()
        self._rank: int | None = None  # known once there is a process group
        self._ranks_per_node = 1
        self._loaded: dict[str, SavedErrors] = {}  # by rank, until this rank is known
        self._unassigned: dict[int, Tensor] = {}  # by place in the order of buckets
        self._places: dict[int, int] = {}  # in the order of buckets, by the number of a parameter

    def save(self, bits: BitSetting) -> dict[str, Any]:
        """Return a copy of the memory, in CPU memory."""
        self._pick_own_errors()
        own = (self._ranks_per_node, self.current.copy_errors())
        if self._unassigned and not self.current.errors:
            own = (_IN_ORDER_OF_BUCKETS, _copy_errors(self._unassigned))
        errors: Any = dict(self._loaded) or {f"rank_{self._rank or 0}": own}
        key = f"errors.{next(iter(errors))}"
        if bits != AUTO and not has_error_feedback(bits):
            errors = []
            key = "errors"
        keys = list_keys_being_loaded()
        if _lacks(keys, key):
            errors = {}  # as for a rank that the saved job did not have: the load would fail for the missing key
        saved = {"step": self.current.step + int(self.current.lead), "errors": errors}
        if bits == AUTO and not _lacks(keys, "bits"):
            saved["bits"] = self.current.chosen_bits
        return saved

    def load(self, saved: Mapping[str, Any]) -> None:
        """Replace the memory by what `save` has returned on any rank.

        Raises:
            ConfigError: it is something else.
        """
        if not _is_saved_memory(saved):
            raise ConfigError(
                "found something other than the state of a TreeState; required: the result of TreeState.state_dict()"
            )
        self.current = TreeMemory(int(saved["step"]), chosen_bits=saved.get("bits"))
        self._loaded = {}
        self._unassigned = {}
        errors = saved["errors"]
        if isinstance(errors, Mapping):
            self._loaded = {rank: (layout, _copy_errors(tensors)) for rank, (layout, tensors) in errors.items()}
        else:
            self._unassigned = _copy_errors(dict(enumerate(errors)))

    def prepare_bucket(self, numbers: Sequence[int], ranks_per_node: int) -> None:
        """Give the parameters of a dense bucket their loaded errors."""
        self._pick_own_errors()
        if ranks_per_node != self._ranks_per_node:
            self._ranks_per_node = ranks_per_node
            self.current.errors.clear()
        for number in numbers:
            place = self._places.setdefault(number, len(self._places))
            if place in self._unassigned:
                self.current.errors[number] = self._unassigned.pop(place)

    def _pick_own_errors(self) -> None:
        if dist.is_initialized():
            self._rank = dist.get_rank()
        if self._rank is None or not self._loaded:
            return
        layout, errors = self._loaded.get(f"rank_{self._rank}", (self._ranks_per_node, {}))
        self._loaded = {}
        if layout == _IN_ORDER_OF_BUCKETS:
            self._unassigned = errors
        else:
            self._ranks_per_node = layout
            self.current.errors = errors


def _lacks(keys: Collection[str] | None, key: str) -> bool:
    """Return whether a checkpoint with some flat keys is being loaded, and has no entry for a key of this state."""
    return keys is not None and not any(f".{stored}".endswith(f".{key}") for stored in keys)


def _copy_errors(errors: Mapping[int, Tensor]) -> dict[int, Tensor]:
    return {number: error.to("cpu", torch.float32, copy=True) for number, error in errors.items()}


def _is_saved_memory(content: object) -> bool:
    if not isinstance(content, Mapping) or content.keys() - {"bits"} != {"step", "errors"}:
        return False
    if not isinstance(content.get("bits"), int | float | None):
        return False
    errors = content["errors"]
    if isinstance(errors, Mapping):
        are_errors = all(map(_is_saved_errors, errors.values()))
    else:
        are_errors = isinstance(errors, list | tuple) and all(isinstance(error, Tensor) for error in errors)
    return are_errors and isinstance(content["step"], int | Tensor)


def _is_saved_errors(content: object) -> bool:
    match content:
        case (int(), Mapping() as errors):
            return all(isinstance(error, Tensor) for error in errors.values())
    return False
