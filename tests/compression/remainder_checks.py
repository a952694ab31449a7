"""Check the remainders that a code leaves."""

import numpy as np
import torch
from torch import Tensor

from decentral.compression.remainders import adopt_changed_, adopt_step_


def check_both_passes(place: str = "cpu") -> None:
    generator = torch.Generator().manual_seed(0)
    vector = torch.randn(4099, generator=generator)
    vector[:6] = torch.tensor(
        [torch.nan, torch.inf, 3.4e38, -0.0, 1 + 2.0**-8, 1 + 3 * 2.0**-8]
    )  # the last two are ties
    vector[6] = torch.tensor(2**31 - 1, dtype=torch.int32).view(torch.float32)  # a NaN whose rounding overflows
    nearest = vector.bfloat16()
    rounded = torch.where(torch.rand(4099, generator=generator) < 0.5, nearest, nearest * 1.5)
    rounded[:7] = torch.tensor([1.0, torch.inf, torch.inf, 0.0, 1.0, 1.015625, 0.0])
    expected: dict[object, Tensor] = {
        adopt_changed_: torch.where(nearest == rounded, vector, rounded),
        adopt_step_: (vector - nearest) + rounded,
    }
    for adopt_ in (adopt_changed_, adopt_step_):
        found = vector.to(place, copy=True)
        version = found._version
        adopt_(found, rounded.to(place))
        np.testing.assert_array_equal(found.cpu().numpy(), expected[adopt_].numpy())
        assert found._version > version
