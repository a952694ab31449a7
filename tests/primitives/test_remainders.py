"""A wide vector follows its rounded parameters."""

import torch

from decentral.primitives.remainders import adopt_rounded_
from tests.primitives.compressor_cases import draw_remainders


def test_changed_numbers_are_copied_and_a_step_keeps_the_remainder() -> None:
    vector, rounded = draw_remainders()
    nearest = vector.bfloat16()
    results = {False: torch.where(nearest == rounded, vector, rounded), True: (vector - nearest) + rounded}
    for keeps_remainder, expected in results.items():
        found = vector.clone()
        version = found._version
        adopt_rounded_(found, rounded, keeps_remainder)
        torch.testing.assert_close(found, expected, rtol=0, atol=0, equal_nan=True)
        assert found._version > version
