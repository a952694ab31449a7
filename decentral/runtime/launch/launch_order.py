"""Makes NCCL start the operations of all communicators in the order in which the host has issued them.

Links run on a communicator of their own, beside those of DDP, FSDP and the script, and could otherwise deadlock with
them. NCCL reads its variable only once, as early as when it connects its first communicator.

AMD's RCCL reads the same variable, and crashes with it in ROCm 7.0 to 7.2. So it is never set there.
"""

import os
from pathlib import Path
from threading import Event

import torch

from decentral.errors import ConfigError
from decentral.patches.nccl_use import has_used_nccl

VARIABLE = "NCCL_LAUNCH_ORDER_IMPLICIT"
_ROCM_DRIVER = Path("/dev/kfd")
_WAS_TOO_LATE = Event()


def build_order_variables() -> dict[str, str]:
    """Return what a launcher adds to the environment of a script, which may use NCCL before `decentral.init`."""
    # The script may run under another Python than its launcher, so the host's driver counts too.
    may_use_rocm = torch.version.hip is not None or _ROCM_DRIVER.exists()
    return {} if may_use_rocm or VARIABLE in os.environ else {VARIABLE: "1"}


def set_launch_order() -> None:
    """Set NCCL's variable in this rank, unless the user or a launcher has set it."""
    if torch.version.hip is not None or VARIABLE in os.environ:
        return
    os.environ[VARIABLE] = "1"
    if has_used_nccl():
        _WAS_TOO_LATE.set()


def check_launch_order() -> None:
    """Raise ConfigError if NCCL had started before `set_launch_order`. Call this before links over NCCL are made."""
    if _WAS_TOO_LATE.is_set():
        raise ConfigError(
            "found that the script used NCCL before decentral.init(), so links between GPUs could deadlock with its "
            f"collectives; call decentral.init() first, or start the job with {VARIABLE}=1"
        )
