"""The passes of streams on awkward vectors, as arguments of `sweep`."""

from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import patch

import torch

from decentral.compression import fused_pass
from decentral.compression.stream_codes import CODES
from tests.compression.block_vectors import WIDTHS, draw
from tests.compression.fused_operations import (
    GUARD,
    draw_awkward,
    mix_with_neighbors_,
    run_all_operations,
    run_owner_pass,
)


def record(run: Callable[..., object], *arguments: Any, **options: Any) -> tuple[Any, ...]:
    """Return the arguments of the one sweep that a function would run."""
    with patch.object(fused_pass, "sweep") as sweep:
        run(*arguments, **options)
    sweep.assert_called_once()
    return sweep.call_args.args


def encode_short_and_wide_blocks(values: torch.Tensor) -> None:
    """The mean magnitude of 1 bit is of the elements that exist, which end in the third part of a wide block."""
    fused = fused_pass.begin_pass(values)
    for bits in (1, 16):
        fused.encode(bits, torch.zeros(CODES[bits].count_bytes(len(values)), dtype=torch.uint8), values)
    fused.run()


def list_sweeps() -> Iterator[tuple[Any, ...]]:
    for bits in WIDTHS:
        for dtype in (torch.float32, torch.float64):
            for size in (1, 3, 333, 1024, 2051):
                values = draw_awkward(size, dtype)
                has_norm = size in (3, 333)  # which no kernel measures
                yield record(run_all_operations, fused_pass.begin_pass(values), bits, values, has_norm=has_norm)
        # The offers have odd and even lengths and addresses.
        for size, members, skipped in ((1, 3, 0), (1029, 5, 0), (1032, 2, 1), (1040, 4, 1)):
            nbytes = CODES[bits].count_bytes(size)
            messages = torch.full((members, nbytes + 5), GUARD, dtype=torch.uint8)
            for member in range(1, members):
                messages[member, skipped : skipped + nbytes] = CODES[bits].pack(draw(size + member)[member:])
            mean, *offers = messages[:, skipped:]
            yield record(run_owner_pass, draw(size), bits, mean, offers)
    yield record(encode_short_and_wide_blocks, draw(400))
    yield record(mix_with_neighbors_, draw(1100), [draw(1101 + node)[-1100:] for node in range(5)])
