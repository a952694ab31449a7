"""Says that a `TreeState` was never called, as if a script or a trainer has not registered the hook."""

import logging
import os
import sys
from weakref import finalize

import torch.distributed as dist

from decentral.runtime.events import log_event

_LINE = (
    "DDP has not called the hook of a TreeState, so none of its gradients went along the trees; register it with "
    "model.register_comm_hook(state, decentral.tree_hook), which Lightning does only on GPUs"
)


class UnusedHookWatch:
    """Warns at most once, and not after `dismiss`."""

    def __init__(self) -> None:
        self._is_due = True

    def dismiss(self) -> None:
        """Never warn."""
        self._is_due = False

    def warn(self) -> None:
        """Warn now."""
        if self._is_due:
            self._is_due = False
            log_event(logging.WARNING, "unused_hook", _LINE)

    def warn_at_end_of(self, state: object) -> None:
        """Let the first rank of a job warn when the state is collected, or when the script exits without an error."""
        finalize(state, self._warn_in_first_rank, _is_first_of_several())

    def _warn_in_first_rank(self, was_first: bool) -> None:
        # A state may be made before the process group, or outlive it.
        if (was_first or _is_first_of_several()) and not hasattr(sys, "last_value"):
            self.warn()


def _is_first_of_several() -> bool:
    if dist.is_initialized():
        return dist.get_rank() == 0 and dist.get_world_size() > 1
    rank = os.environ.get("RANK") or os.environ.get("LOCAL_RANK", "0")
    return rank == "0" and os.environ.get("WORLD_SIZE", "1") != "1"
