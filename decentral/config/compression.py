"""The `compression:` section. `decentral.compression` has a file with details and guarantees for each compressor."""

from typing import Annotated, Literal

from pydantic import Field

from decentral.config.section import ByName, NameShorthand, Section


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
    """Whether to use one norm for the whole vector, or one per parameter tensor, as most published code does."""
    norm: Literal["l2", "inf"] = "l2"
    """The 2-norm, as in QSGD, or the largest magnitude, as in LEAD (with blocks of 512)."""
    block: int = Field(0, ge=0, le=2**31 - 4, multiple_of=4)
    """Elements that share a norm; 0 for the whole vector."""
    unbiased: bool = True
    """Whether the decoded vector equals the original in expectation. false scales it down instead, which reduces the
    error, as methods with public copies require."""


class Int8(Section):
    """8-bit integers, scaled by the largest magnitude in each block."""

    name: Literal["int8"]
    block: int = Field(512, ge=4, le=2**31 - 4, multiple_of=4)
    """Elements that share a scale."""
    rounding: Literal["stochastic", "nearest"] = "stochastic"
    """Stochastic rounding, which is unbiased, or rounding to nearest."""


_OfValues = NoCompression | BF16 | FP16 | Int8 | QSGD | Natural | Sign
Values = Annotated[_OfValues, ByName, NameShorthand]


class _Sparse(Section):
    values: Values = NoCompression(name="none")
    """Compression of the values that are sent."""


class _Counted(_Sparse):
    fraction: float | None = Field(None, gt=0, le=1)
    """k as a fraction of all elements; 0.01 by default. At least one element is sent."""
    k: int | None = Field(None, ge=1)
    """Number of elements to send, instead of `fraction`; all elements if there are fewer."""
    per: Literal["vector", "tensor"] = "vector"
    """Whether to send k elements of the whole vector, or k per parameter tensor, as most published code does."""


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
    """Elements per block. An index takes one byte for blocks of up to 256 elements, and otherwise two."""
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


Compression = Annotated[_OfValues | TopK | Threshold | BlockTopK | RandomK | Sketch | LowRank, ByName, NameShorthand]
