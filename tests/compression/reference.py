"""What each compressor must decode to, in plain NumPy, as its file's equations have it and with no regard to speed."""

from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from decentral.compression import Compressor, RandomKey
from decentral.compression.casting import Cast
from decentral.compression.low_rank import LowRank
from decentral.compression.natural import Natural
from decentral.compression.quantized import QSGD, Sign
from decentral.compression.random_k import RandomK
from decentral.compression.sketch import Sketch
from decentral.compression.sparse import Sparsifier
from decentral.compression.top_k import BlockTopK, TopK
from decentral.primitives.random_words import mix_stream

Array = np.ndarray[Any, Any]


def bits(stream: int, numbers: Array) -> Array:
    """The stream's 32-bit numbers of those indices."""
    with np.errstate(over="ignore"):
        x = numbers.astype(np.uint32) + np.uint32(stream & 0xFFFFFFFF)
        x = (x ^ (x >> np.uint32(16))) * np.uint32(0x7FEB352D) + np.uint32(stream >> 32)
        x = (x ^ (x >> np.uint32(15))) * np.uint32(0x846CA68B)
        return x ^ (x >> np.uint32(16))


def cast(c: Cast, u: Array, key: RandomKey) -> Array:
    """float64 is rounded to float32 first, which not every version of torch does by itself."""
    if c.format == c.space.dtype:
        return u.copy()
    return torch.from_numpy(u).float().to(c.format).to(c.space.dtype).numpy()


def sign(c: Sign, u: Array, key: RandomKey) -> Array:
    parts = np.split(u, np.cumsum(c.block_lengths)[:-1])
    return np.concatenate([np.copysign(u.dtype.type(np.abs(part).mean(dtype=np.float64)), part) for part in parts])


def quantized(c: QSGD, u: Array, key: RandomKey) -> Array:
    number, out, s, begin = u.dtype.type, np.zeros_like(u), c.quantizer.highest, 0
    wide, longest = number if s < 128 else np.float64, max(c.block_lengths)
    for d in c.block_lengths:
        part = u[begin : begin + d]
        divisor = {
            "1": 1,
            "1 + omega": 1 + min(longest / (4 * s**2), longest**0.5 / s),
            "published": 1 + min(d / s**2, d**0.5 / s),
        }[c.divisor]
        scale = number(np.abs(part).max() if c.quantizer.scale == "largest" else np.linalg.norm(part.astype(float)))
        if scale * number(2.0**120 if number is np.float32 else 2.0**1000) >= 1:
            t = part * (wide(s) / scale * wide(1 - 2.0**-22))
            noise = (bits(key.node_stream, begin + np.arange(d)) >> np.uint32(16)).astype(np.float32)
            at_random = np.floor(t + (noise * np.float32(2.0**-16) + np.float32(128))) - 128
            level = at_random if c.quantizer.rounding == "random" else np.rint(t)
            out[begin : begin + d] = level.astype(np.int32).astype(number) * (number(1 / (s * divisor)) * scale)
        begin += d
    return out


def natural(c: Natural, u: Array, key: RandomKey) -> Array:
    noise = bits(key.node_stream, np.arange(u.size))
    if u.dtype == np.float32:
        magnitude = np.abs(u).view(np.uint32) + (noise >> np.uint32(9))
        power = np.minimum(magnitude >> np.uint32(23), 254).astype(np.uint32) << np.uint32(23)
    else:
        magnitude = np.abs(u).view(np.uint64) + (noise.astype(np.uint64) << np.uint64(20))
        power = np.minimum(magnitude >> np.uint64(52), 2046).astype(np.uint64) << np.uint64(52)
    return np.copysign(power.view(u.dtype), u)


def largest(u: Array, k: int, coarse: bool) -> Array:
    magnitude = np.abs(u).view(np.uint32 if u.dtype == np.float32 else np.uint64)
    magnitude = magnitude >> (0 if not coarse else 16 if u.dtype == np.float32 else 45)
    return np.sort(np.argsort(-magnitude.astype(np.int64), kind="stable")[:k])


def at_random(d: int, k: int, stream: int) -> Array:
    offset = int(bits(stream, np.array([0xFFFFFFFF]))[0]) * d >> 32
    noise = bits(stream, np.arange(k)).tolist()
    begins = [i * d // k for i in range(k + 1)]
    places = [b + (n * (e - b) >> 32) for b, e, n in zip(begins, begins[1:], noise, strict=False)]
    return (np.array(places) + offset) % d


def chosen(c: Sparsifier, u: Array, key: RandomKey) -> Array:
    """The indices."""
    match c.selector:
        case TopK(parts=parts, coarse=coarse):
            return np.concatenate([b + largest(u[b : b + size], k, coarse) for b, size, k in parts])
        case BlockTopK(block=block, keep=keep):
            found = []
            for begin in range(0, u.size, block):
                part = u[begin : begin + block]
                kept = keep if part.size == block else -(-part.size * keep // block)
                found.append(begin + np.sort(np.argsort(-np.abs(part), kind="stable")[:kept]))
            return np.concatenate(found)
        case RandomK(parts=parts, is_shared=shared):
            stream = key.shared_stream if shared else key.node_stream
            streams = [stream, *(mix_stream(stream ^ number) for number in range(1, len(parts)))]
            return np.concatenate([b + at_random(d, k, own) for (b, d, k), own in zip(parts, streams, strict=True)])
    raise AssertionError(c.selector)


def sparse(c: Sparsifier, u: Array, key: RandomKey) -> Array:
    indices = chosen(c, u, key)
    values = u[indices]
    if c.unbiased:
        factors = np.concatenate([np.full(k, 1 / (k / d)) for _, d, k in c.selector.parts])  # type: ignore[attr-defined]
        values = values * factors.astype(u.dtype)
    out = np.zeros_like(u)
    out[indices] = decoded(c.values, values, key)
    return out


def sketch(c: Sketch, u: Array, key: RandomKey) -> Array:
    m, d = c.sums, u.size
    rows, words = -(-d // m), -(-m // 32)
    # A row's last, shorter stretch of 32 takes a number of its own; a last row takes as many as it needs.
    noise = bits(key.shared_stream, np.arange(rows * words)).reshape(rows, words)
    flips = ((noise[:, :, None] >> np.arange(32, dtype=np.uint32)) & 1).reshape(rows, -1)[:, :m].reshape(-1)[:d]
    signs = np.where(flips, -1, 1).astype(u.dtype)
    sums = np.zeros(m, u.dtype)
    for begin in range(0, d, m):
        part = (signs * u)[begin : begin + m]
        sums[: part.size] += part
    if not c.unbiased:
        sums /= -(-(d - np.arange(m)) // m).astype(u.dtype)
    return np.resize(sums, rows * m)[:d] * signs


def low_rank(c: LowRank, u: Array, key: RandomKey) -> Array:
    """From a random Q. numpy's own QR: the same projection, up to rounding."""
    q, out = c.init_memory(key).numpy(), u.copy()
    for piece in c.slices:
        if piece.rank:
            own, q = q[: piece.rank * piece.columns].reshape(piece.rank, -1), q[piece.rank * piece.columns :]
            matrix = u[piece.start : piece.start + piece.size].reshape(piece.rows, piece.columns).astype(np.float64)
            basis = np.linalg.qr(matrix @ own.T.astype(np.float64))[0]
            out[piece.start : piece.start + piece.size] = (basis @ (basis.T @ matrix)).reshape(-1)
    return out


REFERENCES: dict[type[Compressor], Callable[[Any, Array, RandomKey], Array]] = {
    Cast: cast,
    Sign: sign,
    QSGD: quantized,
    Natural: natural,
    Sparsifier: sparse,
    Sketch: sketch,
    LowRank: low_rank,
}


def decoded(c: Compressor, u: Array, key: RandomKey) -> Array:
    """C(u)."""
    return REFERENCES[type(c)](c, u, key)


def round_scale(scale: float) -> np.float32:
    """A scale of `BlockLevels`: it has 8 significant bits, and is rounded away from zero."""
    significand, exponent = np.frexp(np.float32(scale))
    return np.float32(np.copysign(np.ldexp(np.ceil(abs(significand) * 256) / 256, exponent), scale))


def round_by_blocks(values: np.ndarray, bits: int) -> np.ndarray:
    """What `BlockLevels` decodes."""
    decoded, length = np.zeros_like(values), 256 if bits == 16 else 64
    for start in range(0, len(values), length):
        block = values[start : start + length].astype(np.float32)
        if not block.any():
            continue
        if bits == 1:
            levels, scale = np.where(block > 0, 1, -1), round_scale(np.abs(block).mean(dtype=np.float64))
        elif bits == 2:
            levels = np.rint(block * (1 / round_scale(block[np.abs(block).argmax()] / 2.5))).clip(-1, 2)
            scale = round_scale(levels @ block.astype(np.float64) / (levels @ levels))
        else:
            scale = round_scale(np.abs(block).max() * np.float32(1 / (2 ** (bits - 1) - 1)))
            levels = np.rint(block * (1 / scale))
        decoded[start : start + length] = levels * scale
    return decoded
