"""The `compression:` section. `decentral.compression` has a file with details and guarantees for each compressor."""

from typing import Annotated, Literal

from pydantic import Field

from decentral.config.section import ByName, NameShorthand, Section


class NoCompression(Section):
    """All numbers, uncompressed."""

    name: Literal["none"]


class BF16(Section):
    """Every number rounded to bfloat16: two bytes, relative error up to 2^-8."""

    name: Literal["bf16"]


class FP16(Section):
    """Every number rounded to float16: two bytes, relative error up to 2^-11; numbers beyond 65504 are refused."""

    name: Literal["fp16"]


class Natural(Section):
    """Every number rounded at random to one of the nearest powers of two: 9 bits of float32, unbiased."""

    name: Literal["natural"]


class Sign(Section):
    """One bit for each number, and a norm."""

    name: Literal["sign"]
    norms: Literal["tensor", "vector"] = "tensor"
    """One norm for each parameter tensor, as in the literature, or one for the whole vector."""


class QSGD(Section):
    """Integers of a few bits in units of a norm, rounded at random."""

    name: Literal["qsgd"]
    bits: Literal[2, 4, 8] = 4
    """Bits per number, including its sign."""
    levels: int | None = Field(None, ge=1, le=32_767)
    """s of the paper, in place of bits: levels between 0 and the norm. Published programs call s = 2^b - 1 b bits, and
    leave out the sign; 15 levels are 4 bits there, and 5 here."""
    per: Literal["vector", "tensor"] = "vector"
    """Whether the whole vector has a norm, or each parameter tensor, as in most published programs."""
    norm: Literal["l2", "inf"] = "l2"
    """The 2-norm, as in QSGD, or the largest magnitude, as in LEAD (with blocks of 512)."""
    block: int = Field(0, ge=0, le=2**31 - 4, multiple_of=4)
    """Numbers that share a norm; 0 for the whole vector."""
    unbiased: bool = True
    """Whether the mean over many messages is the vector itself; false makes each message smaller instead, so that it is
    closer to the vector, as methods with public copies need."""


class Int8(Section):
    """Bytes in units of each block's largest magnitude."""

    name: Literal["int8"]
    block: int = Field(512, ge=4, le=2**31 - 4, multiple_of=4)
    """Numbers that share a scale."""
    rounding: Literal["stochastic", "nearest"] = "stochastic"
    """Rounding at random, which is unbiased, or to the nearest."""


_OfValues = NoCompression | BF16 | FP16 | Int8 | QSGD | Natural | Sign
Values = Annotated[_OfValues, ByName, NameShorthand]


class _Sparse(Section):
    values: Values = NoCompression(name="none")
    """Compression of the numbers that are sent."""


class _Counted(_Sparse):
    fraction: float | None = Field(None, gt=0, le=1)
    """k as a share of all numbers; 0.01 by default, and at least one number."""
    k: int | None = Field(None, ge=1)
    """k itself, in place of fraction; all numbers if there are fewer."""
    per: Literal["vector", "tensor"] = "vector"
    """Whether k numbers are sent of the whole vector, or k of each parameter tensor, as in most published programs."""


class TopK(_Counted):
    """The k numbers of largest magnitude, exactly, with their indices in about 9 bits each."""

    name: Literal["top-k"]


class Threshold(_Counted):
    """The k numbers of largest magnitude, compared by 7 bits of the significand."""

    name: Literal["threshold"]


class BlockTopK(_Sparse):
    """The largest numbers of each block."""

    name: Literal["block-top-k"]
    block: int = Field(128, ge=1, le=65_536)
    """Numbers in a block; up to 256, an index takes one byte, else two."""
    keep: int = Field(1, ge=1, le=65_536)
    """Numbers sent of each block, at most `block`."""


class RandomK(_Counted):
    """k random numbers."""

    name: Literal["random-k"]
    shared: bool = True
    """Whether all nodes send the same numbers in a round, which makes the compressor linear."""
    unbiased: bool = False
    """Whether values are multiplied by d / k, which makes them unbiased; otherwise the compressor is contractive."""


class Sketch(Section):
    """Signed sums of the numbers, with signs that all nodes share, which makes the compressor linear."""

    name: Literal["sketch"]
    fraction: float = Field(0.01, gt=0, le=1)
    """Number of sums, as a share of the numbers; at least one."""
    unbiased: bool = False
    """Whether the compressor is unbiased; otherwise it is contractive."""


class LowRank(Section):
    """Two thin factors of each matrix of the model, from one step of power iteration, as in PowerSGD."""

    name: Literal["low-rank"]
    rank: int = Field(1, ge=1, le=1024)
    """Columns of each factor."""


Compression = Annotated[_OfValues | TopK | Threshold | BlockTopK | RandomK | Sketch | LowRank, ByName, NameShorthand]
