"""Kernels for a GPU beside the passes for main memory: every byte the same.

Without a GPU, Triton's interpreter runs them on tensors in main memory, and the kernels are then what those are given
to. It is chosen when triton is first imported, for the whole process.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from decentral.algorithms.compressed.choco import Choco
from decentral.algorithms.updates import quasi_global_momentum
from decentral.compression import (
    Compressor,
    MalformedMessageError,
    Space,
    build_compressor,
    fused_pass,
)
from decentral.compression.deferred_checks import check_counts
from decentral.errors import DivergedError
from decentral.primitives import dispatch
from tests.algorithms.contract.problems import flat, graph
from tests.algorithms.contract.runs import sgd, simulate
from tests.compression.entries import ENTRIES, KEY, SIZE, drawn, drawn_exactly, list_results, made, same_bits
from tests.compression.fused_operations import (
    mix_with_neighbors_,
)
from tests.primitives.triton_interpreter import PLACE, interpreter  # noqa: F401
from tests.support.combinations import for_each

pytestmark = [
    pytest.mark.skipif(find_spec("triton") is None, reason="triton is not installed; pip install triton"),
    pytest.mark.filterwarnings("ignore:.* encountered in:RuntimeWarning"),  # numpy's, in the interpreter
]

SIZES = [1, 4096, SIZE]  # a tile has 4096
ROUNDED_BY_DEVICE = {"sketch", "low-rank", "low-rank 4"}
"""A GPU divides and multiplies matrices with other rounding. Each message still decodes to the same bits everywhere."""


@contextmanager
def kernels() -> Iterator[None]:
    """Vectors in main memory go where those on a GPU go."""
    with pytest.MonkeyPatch.context() as patched:
        if PLACE == "cpu":
            patched.setattr(dispatch, "runs_on_kernels", lambda x: not x.is_meta)
        yield


def compared(c: Compressor, x: Tensor, h: Tensor) -> None:
    expected = list_results(c, x, h)
    with kernels():
        found = list_results(c, x.to(PLACE), h.to(PLACE))
    assert [same_bits(one, other.cpu()) for one, other in zip(expected, found, strict=True)] == [True] * 8


@pytest.mark.parametrize("name", ENTRIES)
@for_each(size=SIZES)
def test_a_gpu_and_main_memory_say_the_same(name: str, size: int) -> None:
    x, h = drawn_exactly(size), drawn_exactly(size, seed=1)
    h[: size // 4] = x[: size // 4]  # zeros are sent too
    h[size // 4 : size // 3] = 0.0  # and so is -0
    compressor = made(name, size)
    if PLACE == "cpu" or name not in ROUNDED_BY_DEVICE:
        compared(compressor, x, h)
        return
    message, _, _, _, _, decoded, _, _ = list_results(compressor, x.to(PLACE), h.to(PLACE))
    assert same_bits(decoded.cpu(), compressor.decode(message.cpu(), torch.empty(size), KEY))
    torch.testing.assert_close(decoded.cpu(), list_results(compressor, x, h)[5], rtol=1e-4, atol=1e-4)


@for_each(name=["int8", "int8 to the nearest, blocks of 100", "qsgd 4"])
def test_blocks_too_small_to_divide_by_are_zeros(name: str) -> None:
    x = drawn(6000) * 1e-40
    x[5500:] = 2.0**-120
    compared(made(name, 6000), x, torch.zeros(6000))


@pytest.mark.parametrize("coarse", [False, True])
@pytest.mark.parametrize(
    "draw",
    [lambda: drawn(20_000), lambda: torch.ones(20_000), lambda: torch.arange(20_000).eq(4097).float()],
    ids=["normal", "all equal, where a sample misleads", "one and zeros"],
)
def test_the_same_numbers_are_largest(draw: Callable[[], Tensor], coarse: bool) -> None:
    """With a sample, and of equal numbers those of lower index."""
    name = "threshold" if coarse else "top-k"
    compared(build_compressor({"name": name}, Space(20_000, torch.float32)), draw(), torch.zeros(20_000))


@for_each(name=ENTRIES)
def test_numbers_that_cannot_be_sent_are_counted(name: str) -> None:
    c, x = made(name, 5001), drawn(5001)
    x[3], x[4500], x[5000] = float("nan"), float("-inf"), float("inf")
    with kernels(), pytest.raises(DivergedError, match="node 3 diverged in round 17: 3 of the 5001 elements"):
        encode_and_wait(c, x)


def encode_and_wait(c: Compressor, x: Tensor) -> None:
    c.encode(x.to(PLACE), c.allocate_message(PLACE), KEY)
    check_counts()


@pytest.mark.parametrize("name", ["bf16", "fp16"])
def test_numbers_between_two_of_a_format_are_rounded_as_in_main_memory(name: str) -> None:
    form = {"bf16": torch.bfloat16, "fp16": torch.float16}[name]
    patterns = torch.arange(0, 0x7C00, 5, dtype=torch.int32)
    below, above = ((patterns + i).to(torch.int16).view(form).double() for i in range(2))
    middles = ((below + above) / 2).float()[:-1]
    x = torch.cat([middles, -middles, torch.nextafter(middles, torch.zeros(1))])
    compared(build_compressor(name, Space.of(x)), x, torch.zeros_like(x))


def test_many_numbers_are_drawn_alike() -> None:
    """So many that a relative difference of 2^-22 in what they are multiplied by shows."""
    x = torch.rand(300_000, generator=torch.Generator().manual_seed(3)) + 3
    c = build_compressor("int8", Space.of(x))
    expected = c.encode(x, c.allocate_message(), KEY)
    with kernels():
        assert torch.equal(c.encode(x.to(PLACE), c.allocate_message(PLACE), KEY).cpu(), expected)


@pytest.mark.parametrize(("name", "beyond"), [("bf16", (2 - 2**-8) * 2.0**127), ("fp16", 65520.0)])
def test_the_first_number_beyond_a_format_is_refused(name: str, beyond: float) -> None:
    first = torch.tensor([beyond, 1.0])
    c = build_compressor(name, Space.of(first))
    below = torch.nextafter(first, torch.zeros(2))
    with kernels():
        encode_and_wait(c, below)
        with pytest.raises(DivergedError, match="1 of the 2 elements"):
            encode_and_wait(c, first)


@for_each(name=["bf16", "int8", "qsgd 2", "natural", "sign", "top-k of tensors", "top-k then int8", "sketch"])
def test_bytes_that_no_sender_wrote_are_refused_as_in_main_memory(name: str) -> None:
    """Either side refuses a message, or both decode it to the same."""
    c, generator = made(name, 77), torch.Generator().manual_seed(4)
    good = c.encode(drawn(77), c.allocate_message(), KEY)
    decoded = 0
    for turn in range(24):
        message = good.clone()
        if turn:
            place = (
                c.message_bytes - 1 - turn // 8
                if turn % 3 == 0
                else int(torch.randint(0, c.message_bytes, (), generator=generator))
            )
            message[place] = (0x80, 0xFF, 0x7C, 0x01)[turn % 4]
        out = torch.full((77,), 7.0)
        with kernels():
            found = out.to(PLACE)
            try:
                c.decode(message.to(PLACE), found, KEY)
                check_counts()
            except MalformedMessageError:
                refused = True
            else:
                refused = False
        if refused:
            with pytest.raises(MalformedMessageError):
                c.decode(message, out, KEY)
        else:
            assert same_bits(c.decode(message, out, KEY), found.cpu())
            decoded += 1
    assert decoded > 0
    with kernels(), pytest.raises(MalformedMessageError, match="required: a message of"):
        c.decode(good[1:].to(PLACE), torch.empty(77, device=PLACE), KEY)


@for_each(compression=["sign", "int8", "top-k"])
@pytest.mark.skipif(PLACE == "cuda", reason="the lockstep driver's nodes are in main memory")
def test_choco_over_kernels_has_the_models_of_main_memory(compression: str) -> None:
    starts = torch.randn(8, 1000, generator=torch.Generator().manual_seed(1))
    algorithm = Choco(local=sgd(0.1), compression=compression, consensus_step=0.3)

    def final() -> np.ndarray[Any, Any]:
        return simulate(algorithm, graph("ring-8"), flat(8), starts, rounds=3).final

    expected = final()
    with kernels():
        assert final().tobytes() == expected.tobytes()


def use_pass_kernels(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let each pass wait for its kernel, so that the definition never stands in."""
    monkeypatch.setattr("decentral.primitives.dispatch.runs_on_kernels", lambda _: True)
    monkeypatch.setattr("decentral.primitives.kernels.sweep.request_kernel", lambda *_, **__: True)


def test_a_pass_for_each_neighbor_has_the_bits_of_one_for_all(monkeypatch: pytest.MonkeyPatch) -> None:
    expected, *neighbors = (drawn(1100, seed=node) for node in range(6))
    found = expected.to(PLACE, copy=True)
    mix_with_neighbors_(expected, neighbors)
    use_pass_kernels(monkeypatch)
    monkeypatch.setattr(quasi_global_momentum, "runs_on_kernels", lambda _: True)
    mix_with_neighbors_(found, [neighbor.to(PLACE) for neighbor in neighbors])
    assert same_bits(found.cpu(), expected)
    assert found._version > 0


def test_torch_runs_the_passes_that_have_no_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    use_pass_kernels(monkeypatch)
    ones = torch.ones(8, device=PLACE)
    for x, has_norm in ((ones.double(), False), (ones.clone()[::2], False), (ones[:4], True)):
        fused = fused_pass.begin_pass(x)
        if has_norm:
            fused.measure_norm(x)
        fused.scale(x, x, 0.1)
        assert fused.run() == (2 if has_norm else 0)
        assert torch.equal(x, torch.full_like(x, 0.1))
