"""The `compression:` section. `decentral.compression` has a file with details and guarantees for each compressor."""

from functools import cache
from typing import TYPE_CHECKING, Annotated, Any, Literal, Union, get_args

from pydantic import ConfigDict, Discriminator, Field, Tag

from decentral.config.options import Registered, derive_section
from decentral.config.registry import COMPRESSORS, import_class
from decentral.config.section import OWN_CODE, CodeShorthand, NameShorthand, OwnCode, Section, get_tag


class NoCompression(Section):
    """No compression."""

    name: Literal["none"]


class BF16(Section):
    """Round every element to bfloat16: two bytes, relative error up to 2^-8."""

    name: Literal["bf16"]


class FP16(Section):
    """Round every element to float16: two bytes, relative error up to 2^-11. Magnitudes above 65504 are an error."""

    name: Literal["fp16"]


class Natural(Section):
    """Round every element stochastically to an adjacent power of two: 9 bits per float32 element, unbiased."""

    name: Literal["natural"]


class Sign(Section):
    """One bit per element, plus a norm."""

    name: Literal["sign"]
    norms: Literal["tensor", "vector"] = "tensor"
    """One norm for each parameter tensor, as in the literature, or one for the whole vector."""


class QSGD(Section):
    """Stochastic quantization to a few bits, scaled by a norm."""

    name: Literal["qsgd"]
    bits: Literal[2, 4, 8] = 4
    """Bits per element, including the sign."""
    levels: int | None = Field(None, ge=1, le=32_767)
    """Number of levels between 0 and the norm (s in the paper), instead of `bits`. Published code calls s = 2^b - 1
    levels b bits, without counting the sign: 15 levels are 4 bits there, and 5 here."""
    per: Literal["vector", "tensor"] = "vector"
    """One norm for the whole vector, or one per parameter tensor, as in most published code."""
    norm: Literal["l2", "inf"] = "l2"
    """The 2-norm, as in QSGD, or the largest magnitude, as in LEAD (with blocks of 512)."""
    block: int = Field(0, ge=0, le=2**31 - 4, multiple_of=4)
    """Elements that share a norm; 0 for the whole vector."""
    unbiased: bool = True
    """Whether the result is unbiased. false scales it down to reduce the error, as methods with public copies
    require."""


class Int8(Section):
    """8-bit integers, scaled by the largest magnitude in each block."""

    name: Literal["int8"]
    block: int = Field(512, ge=4, le=2**31 - 4, multiple_of=4)
    """Elements that share a scale."""
    rounding: Literal["stochastic", "nearest"] = "stochastic"
    """Stochastic rounding, which is unbiased, or rounding to nearest."""


class Derived(Section):
    """The section of a compressor that has none in this file. Its other fields are those of the compressor's class."""

    model_config = ConfigDict(use_attribute_docstrings=False, defer_build=False)

    name: str

    @property
    def options(self) -> dict[str, Any]:
        return {key: value for key, value in self if key != "name"}


_DERIVED = [name for name, path in COMPRESSORS.items() if path.partition(":")[2][0].isupper()]
"""The names that are registered with a class."""


@cache
def _derive(name: str) -> type[Derived]:
    return derive_section(name, import_class(COMPRESSORS[name]), Derived, __name__)


def __getattr__(class_name: str) -> type[Derived]:
    """Return a derived section by the name of its class, as pickle asks for it."""
    for name in _DERIVED:
        if COMPRESSORS[name].endswith(f":{class_name}"):
            return _derive(name)
    raise AttributeError(f"module {__name__!r} has no attribute {class_name!r}")


def _read_tag(section: type[Section]) -> Tag:
    return Tag(OWN_CODE) if section is OwnCode else Tag(*get_args(section.model_fields["name"].annotation))


def _one_of(*sections: type[Section]) -> Any:
    """Return the union of these sections and of all derived ones."""
    written = [Annotated[section, _read_tag(section)] for section in sections]
    derived = [Annotated[Derived, Registered(name, _derive), Tag(name)] for name in _DERIVED]
    return Annotated[Union[(*written, *derived)], Discriminator(get_tag), NameShorthand]


_OF_VALUES = (NoCompression, BF16, FP16, Int8, QSGD, Natural, Sign)
if TYPE_CHECKING:
    Values = NoCompression | BF16 | FP16 | Int8 | QSGD | Natural | Sign | Derived
else:
    Values = _one_of(*_OF_VALUES)


class _Sparse(Section):
    values: Values = NoCompression(name="none")
    """Compression of the values that are sent."""


class _Counted(_Sparse):
    fraction: float | None = Field(None, gt=0, le=1)
    """k as a fraction of all elements; 0.01 by default. At least one element is sent."""
    k: int | None = Field(None, ge=1)
    """Number of elements to send, instead of `fraction`."""
    per: Literal["vector", "tensor"] = "vector"
    """k elements of the whole vector, or k per parameter tensor, as in most published code."""


class TopK(_Counted):
    """Exactly the k elements of largest magnitude, with indices of about 9 bits each."""

    name: Literal["top-k"]


class Threshold(_Counted):
    """The k elements of largest magnitude, compared by 7 bits of the significand."""

    name: Literal["threshold"]


class BlockTopK(_Sparse):
    """The elements of largest magnitude in each block."""

    name: Literal["block-top-k"]
    block: int = Field(128, ge=1, le=65_536)
    """Elements per block. An index takes one byte, or two above 256."""
    keep: int = Field(1, ge=1, le=65_536)
    """Elements sent per block, at most `block`."""


class RandomK(_Counted):
    """k randomly chosen elements."""

    name: Literal["random-k"]
    shared: bool = True
    """Whether all nodes choose the same elements in a round, which makes the compressor linear."""
    unbiased: bool = False
    """Whether values are multiplied by d / k, which makes them unbiased; otherwise the compressor is contractive."""


class Sketch(Section):
    """Signed sums of the elements, with signs that all nodes share, which makes the compressor linear."""

    name: Literal["sketch"]
    fraction: float = Field(0.01, gt=0, le=1)
    """Number of sums, as a fraction of the number of elements; at least one."""
    unbiased: bool = False
    """Whether the compressor is unbiased; otherwise it is contractive."""


class LowRank(Section):
    """Two low-rank factors of each weight matrix, from one step of power iteration, as in PowerSGD."""

    name: Literal["low-rank"]
    rank: int = Field(1, ge=1, le=1024)
    """Columns of each factor."""


if TYPE_CHECKING:
    Compression = Values | TopK | Threshold | BlockTopK | RandomK | Sketch | LowRank | OwnCode
else:
    _OF_VECTORS = (TopK, Threshold, BlockTopK, RandomK, Sketch, LowRank, OwnCode)
    Compression = Annotated[_one_of(*_OF_VALUES, *_OF_VECTORS), CodeShorthand]
