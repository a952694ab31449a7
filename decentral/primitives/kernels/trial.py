"""The kernels with which a process tries Triton as it starts. So no step waits for them either."""

import torch

from decentral.primitives.kernels.flagged_copy import copy_flagged_
from decentral.primitives.kernels.remainders import adopt_rounded_
from decentral.primitives.kernels.sweep import sweep
from decentral.primitives.sweep import Operands, build_outline


def launch_fixed_kernels(gpu: torch.device) -> None:
    """Compile and launch the kernels that no option changes."""
    vector = torch.zeros(16, dtype=torch.float32, device=gpu)
    for keeps_remainder in (False, True):
        adopt_rounded_(vector, vector.bfloat16(), keeps_remainder)
    copy_flagged_(vector, vector, torch.ones(1, dtype=torch.bool, device=gpu), (0, len(vector)), 0)
    sweep(vector, build_outline((("zero_", (0,), None),), (0,)), Operands([1.0], [vector], []), 1, may_wait=True)
