"""Bytes that no sender wrote: a decoder refuses them with the one error, or decodes them; it writes nowhere else."""

from collections.abc import Callable

import numpy as np
import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from torch import Tensor

from decentral.compression import Compressor, MalformedMessageError, RandomKey, build_compressor
from decentral.compression.compressor import Sink
from decentral.errors import LostNeighborError
from tests.compression.entries import DTYPES, ENTRIES, EXAMPLE, KEY, SIZE, drawn, made, same_bits
from tests.primitives.definitions import use_definitions
from tests.support.combinations import for_each, for_each_row

NAN = float("nan")
SIZES = [1, 7, 300, 2049]
GUARD = 64
TRIED = settings(max_examples=8, deadline=None, suppress_health_check=[*HealthCheck])


def guarded(size: int, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
    """Zeros `(size,)` in the middle of memory that is all ones, and that memory."""
    memory = torch.ones(size + 2 * GUARD, dtype=dtype)
    return memory[GUARD : GUARD + size].zero_(), memory


def tried(compressor: Compressor, message: Tensor) -> None:
    """Decode and add a message; whatever it is, nothing outside the target is written, and none of it if refused."""
    target, memory = guarded(compressor.space.size, compressor.space.dtype)
    try:
        compressor.decode(message, target, KEY)
    except MalformedMessageError:
        with pytest.raises(MalformedMessageError, match="node 3 cannot read a message in round 17: "):
            compressor.read(message, KEY)
        with pytest.raises(MalformedMessageError, match="node 3 cannot read what node 6 sent in round 17: "):
            compressor.add(target, {6: 0.5}, {6: message}, KEY)
        assert not target.any()
    else:
        assert target.isfinite().all()
        compressor.add(target, {6: 0.5}, {6: message}, KEY)
    assert (memory[:GUARD] == 1).all()
    assert (memory[-GUARD:] == 1).all()


def as_message(content: bytes) -> Tensor:
    return torch.from_numpy(np.frombuffer(content, np.uint8).copy())


@pytest.mark.parametrize("name", ENTRIES)
@for_each_row(("size", "dtype"), zip(SIZES, 2 * DTYPES, strict=True))
@pytest.mark.long_except(every=2)
def test_random_bytes(name: str, size: int, dtype: torch.dtype) -> None:
    compressor = made(name, size, dtype)
    random = np.random.default_rng(size)
    for high in (1, 2, 2, 16, 16, 256, 256):
        tried(compressor, torch.from_numpy(random.integers(0, high, compressor.message_bytes).astype(np.uint8)))
    tried(compressor, torch.full((compressor.message_bytes,), 0xFF, dtype=torch.uint8))


@pytest.mark.parametrize("name", ENTRIES)
@TRIED
@given(data=st.data(), size=st.sampled_from(SIZES), dtype=st.sampled_from(DTYPES))
@pytest.mark.long_except(every=8)
def test_valid_messages_with_a_few_bytes_changed(name: str, data: st.DataObject, size: int, dtype: torch.dtype) -> None:
    compressor = made(name, size, dtype)
    message = compressor.encode(drawn(size, dtype), compressor.allocate_message(), KEY)
    places = st.integers(0, compressor.message_bytes - 1)
    for place, value in data.draw(st.dictionaries(places, st.integers(0, 255), max_size=6)).items():
        message[place] = value
    tried(compressor, message)


@for_each(name=ENTRIES)
def test_bytes_of_any_length(name: str) -> None:
    compressor, random = made(name, 7), np.random.default_rng(0)
    required = compressor.message_bytes
    for length in (0, 1, required - 1, required, required + 1, 2 * required, 200):
        message = as_message(random.bytes(length))
        tried(compressor, message)
        if length != required:
            with pytest.raises(MalformedMessageError, match=f"required: a message of {required} bytes"):
                compressor.read(message, KEY)


def changed(change: Callable[[Compressor, Tensor], None], name: str, size: int = 300) -> tuple[Compressor, Tensor]:
    compressor = made(name, size)
    message = compressor.encode(drawn(size), compressor.allocate_message(), KEY)
    compressor.decode(message, torch.empty(size), KEY)
    change(compressor, message)
    return compressor, message


def last_number(value: float) -> Callable[[Compressor, Tensor], None]:
    """The last four bytes are a scale, of those that have scales last."""

    def change(_: Compressor, message: Tensor) -> None:
        message[-4:] = torch.tensor([value]).view(torch.uint8)

    return change


def first_number(value: float) -> Callable[[Compressor, Tensor], None]:
    def change(_: Compressor, message: Tensor) -> None:
        message[:4] = torch.tensor([value]).view(torch.uint8)

    return change


def bytes_at(place: int, *values: int) -> Callable[[Compressor, Tensor], None]:
    def change(_: Compressor, message: Tensor) -> None:
        begin = place % len(message)
        message[begin : begin + len(values)] = torch.tensor(values, dtype=torch.uint8)

    return change


def same_index(_: Compressor, message: Tensor) -> None:
    message[-2:] = message[-4:-2]


def of_values(compressor: Compressor, message: Tensor) -> None:
    """The last number of a chain's values."""
    end = compressor.values.message_bytes  # type: ignore[attr-defined]
    message[end - 4 : end] = torch.tensor([NAN]).view(torch.uint8)


SCALE = "a scale that is negative or not finite"
FORGED = {
    "a NaN scale": ("sign", last_number(NAN), SCALE),
    "a negative scale": ("qsgd 4", last_number(-1.0), SCALE),
    "a negative zero scale": ("int8", last_number(-0.0), SCALE),
    "an infinite scale": ("int8", last_number(float("inf")), SCALE),
    "a NaN value": ("top-k", first_number(NAN), "not finite"),
    "an infinite number": ("none", first_number(float("inf")), "not finite"),
    "an infinite sum": ("sketch", first_number(float("inf")), "not finite"),
    "bits behind the signs": ("sign", bytes_at(37, 0xF0), "bits after the last code"),  # 300 = 37 bytes and 4 bits
    "bits behind natural's signs": ("natural", bytes_at(-1, 0xF0), "bits after the last sign"),
    "an infinite exponent": ("natural", bytes_at(3, 0xFF), "an exponent above 254"),
    "a level that is none": ("int8", bytes_at(5, 0x80), "a level beyond ±127"),
    "a level that is none, of 4 bits": ("qsgd 4", bytes_at(5, 0x08), "a level beyond ±7"),
    "a level that is none, of 2 bits": ("qsgd 2", bytes_at(5, 0b00100000), "a level beyond ±1"),
    "a level above the highest": ("qsgd of 15 levels", bytes_at(0, 31), "a level beyond ±15"),
    "an index outside its block": ("block-top-k", bytes_at(-3, 128, 5), "an index beyond its block of 128"),
    "a newcomer's NaN": (EXAMPLE, first_number(NAN), "not finite"),
    "an infinite bfloat16": ("bf16", bytes_at(0, 0x80, 0x7F), "not finite"),
    "an infinite float16": ("fp16", bytes_at(0, 0x00, 0x7C), "not finite"),
    "an index twice": ("block-top-k 3 of 700 then qsgd", same_index, "indices that are not 3 ascending ones"),
    "an index past the end": ("block-top-k 3 of 700 then qsgd", bytes_at(-2, 44, 1), "indices that are not"),  # 300
    "no index": ("top-1", bytes_at(-1, 0), "indices that are not 1 ascending ones below 300"),
    "two indices": ("top-1", bytes_at(-1, 3), "indices that are not 1 ascending ones below 300"),
    "an index too large": ("top-1", bytes_at(-2, 44, 2), "indices that are not 1 ascending ones below 300"),
    "a value's NaN scale": ("top-k then int8", of_values, SCALE),
    "another seed": ("random-k", bytes_at(-1, 0x55), "another round or seed"),
    "another sketch": ("sketch", bytes_at(-3, 0x55), "another round or seed"),
}


@for_each(forgery=FORGED)
def test_forged_messages_are_refused(forgery: str) -> None:
    name, change, told = FORGED[forgery]
    compressor, message = changed(change, name)
    with pytest.raises(MalformedMessageError, match=told):
        compressor.decode(message, torch.empty(300), KEY)


@for_each(name=["random-k", "sketch", "random-k unbiased", "sketch unbiased"])
def test_another_rounds_message_is_refused(name: str) -> None:
    """Its indices or signs would be another round's: it would decode to something, and that would be wrong."""
    compressor = made(name, 300)
    message = compressor.encode(drawn(300), compressor.allocate_message(), KEY)
    for key in (KEY._replace(round=16), KEY._replace(seed=6)):
        with pytest.raises(MalformedMessageError, match="of another round or seed"):
            compressor.decode(message, torch.empty(300), key)
    compressor.decode(message, torch.empty(300), RandomKey(KEY.seed, KEY.round, node=12))


def test_each_tensor_has_its_own_number_of_indices() -> None:
    by_tensor = made("top-k of tensors", SIZE)
    of_all = build_compressor({"name": "top-k", "k": by_tensor.selector.count}, by_tensor.space)
    with pytest.raises(MalformedMessageError, match="a tensor with too many or too few indices"):
        by_tensor.decode(of_all.pack(drawn(SIZE), KEY), torch.empty(SIZE), KEY)


@for_each(name=ENTRIES)
def test_bytes_that_are_decoded_before_they_are_refused_write_nowhere_else(name: str) -> None:
    """On a GPU the host learns of a flaw later."""
    compressor, random = made(name, 300), np.random.default_rng(0)
    target, memory = guarded(300, torch.float32)
    with pytest.MonkeyPatch.context() as patched:
        use_definitions(patched)
        patched.setattr("decentral.compression.compressor.check_count", lambda *_: None)
        for content in (random.bytes(compressor.message_bytes), b"\xff" * compressor.message_bytes):
            compressor.add(target, {6: 0.5}, {6: as_message(content)}, KEY)
    assert (torch.cat([memory[:GUARD], memory[-GUARD:]]) == 1).all()


def test_the_error_ends_a_run_as_a_lost_neighbor_does() -> None:
    assert issubclass(MalformedMessageError, LostNeighborError)
    assert MalformedMessageError.exit_code == 4


def test_a_refused_message_leaves_the_sum_as_it_was() -> None:
    compressor, good = changed(lambda *_: None, "top-k")
    _, bad = changed(first_number(NAN), "top-k")
    x = drawn(300)
    before = x.clone()
    with pytest.raises(MalformedMessageError, match="what node 1 sent"):
        compressor.add(x, {0: 0.5, 1: 0.5}, {0: good, 1: bad}, KEY)
    assert same_bits(x, before)


def test_without_bounds_checks_the_guard_would_show() -> None:
    """The battery's own trial: an index beyond the vector, put behind the decoder's back, lands in the guard."""
    compressor = made("top-1", 7)
    target, memory = guarded(7, torch.float32)
    parts = compressor.read(compressor.encode(drawn(7), compressor.allocate_message(), KEY), KEY)
    parts.indices[0] = 9
    compressor._decode(parts, Sink(target, 1.0), KEY)
    assert not (memory[-GUARD:] == 1).all()
