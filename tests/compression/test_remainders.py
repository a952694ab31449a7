"""One pass over a float32 vector and its parameters of bfloat16 gives the numbers of the definition."""

import torch

from tests.compression.remainder_checks import check_both_passes


def test_the_compiled_passes_follow_the_definition() -> None:
    assert torch.get_num_threads() == 1  # or torch's operations would run in their place
    check_both_passes()
