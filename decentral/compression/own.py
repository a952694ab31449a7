"""Turns a user's own code into a `Compressor`. It has one of three forms:

    def f(x, **options) -> (approximation, bits)          links carry the whole approximation, which counts as `bits`
    class C: encode(x) -> parts; decode(*parts, size)     links carry the parts
    class C(Compressor)                                   as a built-in one

The first two need not state a bound on their error, which is measured on normally distributed vectors. They may draw
from torch's global generator, which is seeded by the message's key.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from math import ceil, inf, sqrt
from numbers import Real
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decentral.compression.codec import NO_KEY
from decentral.compression.compressor import Compressor, Space
from decentral.compression.random_key import RandomKey
from decentral.config.section import OwnCode
from decentral.config.user_code import call_user_function, validate_options
from decentral.errors import ConfigError
from decentral.interface.declared_size import shape_declared_message
from decentral.seeding import GLOBAL_GENERATOR_LOCK

_MEASURED_ELEMENTS = 1 << 17
"""Elements of all draws by which an error is measured, within the bounds below on the number of draws."""
_FEWEST_DRAWS, _MOST_DRAWS = 8, 256


def build_own_compressor(code: Any, section: OwnCode, space: Space) -> Compressor:
    """Build the compressor of the function or class that a section names.

    Raises:
        ConfigError: it has none of the three forms, or does not accept the options.
    """
    at = section.path
    if not isinstance(code, type):
        options = validate_options(code, section.options, at, positional=1)
        return PlainFunction(space, section, partial(call_user_function, code, options=options, at=at))
    if issubclass(code, Compressor):
        options = validate_options(code, section.options, at, positional=1)
        built: Compressor = call_user_function(code, space, options=options, at=at)
        return built
    if not all(callable(getattr(code, name, None)) for name in ("encode", "decode")):
        raise ConfigError(f"found the class {section.name}; required: methods encode(x), decode(*parts, size)", at)
    coder = call_user_function(code, options=validate_options(code, section.options, at), at=at)
    encode, decode = (partial(call_user_function, each, options={}, at=at) for each in (coder.encode, coder.decode))
    return EncodedParts(space, section, encode, decode)


def draw_normal(space: Space, seed: int = 0) -> Tensor:
    """Return a vector `(d,)` on the CPU that is the same at all nodes."""
    return torch.randn(space.size, generator=torch.Generator().manual_seed(seed), device="cpu").to(space.dtype)


class ErrorMeasure(NamedTuple):
    """What a compressor does to one vector x."""

    ratio: float  # E |C(x) - x|^2 / |x|^2
    is_unbiased: bool


def measure_error(compressor: Compressor) -> ErrorMeasure:
    """Measure the error on a normally distributed vector."""
    space = compressor.space
    x = draw_normal(space)
    draws = min(max(_MEASURED_ELEMENTS // space.size, _FEWEST_DRAWS), _MOST_DRAWS)
    total = torch.zeros_like(x)
    squared_error = 0.0
    for round in range(draws):
        key = RandomKey(0, round, 0)
        error = compressor.unpack(compressor.pack(x, key), space.size, key) - x
        total += error
        squared_error += _square(error) / draws
    # Without a bias, the errors are nearly orthogonal, the more so the longer they are, and their squares add up.
    is_unbiased = _square(total) <= (1.2 + 30 / sqrt(space.size)) * draws * squared_error
    return ErrorMeasure(squared_error / _square(x), is_unbiased)


def _square(vector: Tensor) -> float:
    return float(torch.linalg.vector_norm(vector, dtype=torch.float64)) ** 2


@contextmanager
def _seed_global_generator(stream: int, device: torch.device) -> Iterator[None]:
    is_cuda = device.type == "cuda"
    generator = torch.cuda.default_generators[device.index] if is_cuda else torch.default_generator
    with GLOBAL_GENERATOR_LOCK:
        state = generator.get_state()
        generator.manual_seed(stream >> 1)
        try:
            yield
        finally:
            generator.set_state(state)


@dataclass(frozen=True)
class MeasuredCompressor(Compressor):
    """Calls a user's function of x, and has the bounds that it shows on normally distributed vectors."""

    section: OwnCode
    function: Callable[[Tensor], Any]

    @cached_property
    def _error(self) -> ErrorMeasure:
        return measure_error(self)

    @property
    def contraction(self) -> float | None:
        return 1 - self._error.ratio if self._error.ratio < 1 else None

    @property
    def variance(self) -> float | None:
        return self._error.ratio if self._error.is_unbiased else None

    def _call(self, values: Tensor, key: RandomKey) -> Any:
        with _seed_global_generator(key.node_stream, values.device):
            return self.function(values.clone())  # which it may change

    def _check_vector(self, found: object, source: str) -> Tensor:
        if not isinstance(found, Tensor) or found.shape != (self.space.size,):
            raise self._refuse(f"{source} {_describe(found)}; required: a tensor of x's shape, ({self.space.size},)")
        return found.to(self.space.dtype)

    def _refuse(self, problem: str) -> ConfigError:
        return ConfigError(f"{self.section.name} {problem}", self.section.path or None)


@dataclass(frozen=True)
class PlainFunction(MeasuredCompressor):
    """Sends the approximation that a function returns, in a message that counts as the bits that it returns too."""

    @cached_property
    def _bits(self) -> float:
        return self._approximate(draw_normal(self.space), NO_KEY)[1]

    def _approximate(self, values: Tensor, key: RandomKey) -> tuple[Tensor, float]:
        match self._call(values, key):
            case (approximation, Real() as bits) if 0 < float(bits) < inf:
                return self._check_vector(approximation, "returned"), float(bits)
            case found:
                raise self._refuse(
                    f"returned {_describe(found)}; required: the approximation and its size in bits, a positive "
                    "number, as in `return y, 2 * len(x) + 32`"
                )

    def count_bytes(self, size: int) -> int:  # noqa: ARG002
        return ceil(self._bits / 8)

    @cached_property
    def message_shape(self) -> tuple[int, ...]:
        return shape_declared_message(self.space.size * self.space.number_bytes, self.message_bytes)

    def pack(self, values: Tensor, key: RandomKey = NO_KEY) -> Tensor:
        approximation, bits = self._approximate(values, key)
        if bits != self._bits:
            raise self._refuse(
                f"declares {bits:g} bits for one vector and {self._bits:g} for another; required: the same size for "
                "all vectors of one length, so return the largest"
            )
        message = self.allocate_message(values.device)
        self.unpack(message, len(values)).copy_(approximation)
        return message

    def unpack(self, message: Tensor, size: int, key: RandomKey = NO_KEY) -> Tensor:  # noqa: ARG002
        return message.view(-1)[: size * self.space.number_bytes].view(self.space.dtype)


@dataclass(frozen=True)
class EncodedParts(MeasuredCompressor):
    """Sends the bytes of the tensors that `encode` returns, the widest dtype first, so that all are aligned."""

    decode_parts: Callable[..., Any]

    @cached_property
    def _like(self) -> list[Tensor]:
        return [part.to("meta") for part in self._list_parts(draw_normal(self.space), NO_KEY)]

    @cached_property
    def _order(self) -> list[int]:
        return sorted(range(len(self._like)), key=lambda index: -self._like[index].itemsize)

    def _list_parts(self, values: Tensor, key: RandomKey) -> Sequence[Tensor]:
        found = self._call(values, key)
        parts = found if isinstance(found, tuple | list) else (found,)
        if not parts or not all(isinstance(part, Tensor) for part in parts):
            raise self._refuse(f"encodes to {_describe(found)}; required: a tensor, or a tuple of tensors")
        return parts

    def count_bytes(self, size: int) -> int:  # noqa: ARG002
        return sum(part.nbytes for part in self._like)

    def pack(self, values: Tensor, key: RandomKey = NO_KEY) -> Tensor:
        parts = self._list_parts(values, key)
        if [(part.shape, part.dtype) for part in parts] != [(part.shape, part.dtype) for part in self._like]:
            raise self._refuse(
                f"encodes one vector to {_describe(parts)} and another to {_describe(self._like)}; required: the same "
                "shapes and dtypes for all vectors of one length, so pad the parts"
            )
        return torch.cat([parts[index].flatten().contiguous().view(torch.uint8) for index in self._order])

    def unpack(self, message: Tensor, size: int, key: RandomKey = NO_KEY) -> Tensor:  # noqa: ARG002
        pieces = message.clone().split_with_sizes([self._like[index].nbytes for index in self._order])
        by_index = dict(zip(self._order, pieces, strict=True))
        parts = [by_index[index].view(like.dtype).view(like.shape) for index, like in enumerate(self._like)]
        return self._check_vector(self.decode_parts(*parts, size), "decodes to")


def _describe(found: object) -> str:
    if isinstance(found, Tensor):
        return f"a tensor {tuple(found.shape)} of {str(found.dtype).removeprefix('torch.')}"
    if isinstance(found, tuple | list):
        return f"({', '.join(map(_describe, found))})"
    return repr(found) if isinstance(found, Real | None) else f"a {type(found).__name__}"
