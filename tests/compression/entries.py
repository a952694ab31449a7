"""Every compressor of the registry, for the common tests: with the options that matter, or else with its defaults."""

from functools import lru_cache
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.compression import Compressor, RandomKey, Space, build_compressor
from decentral.config.registry import COMPRESSORS
from decentral.interface.peer import Block, Layout
from tests.compression.manual_example import RandomSign

LISTED: dict[str, dict[str, Any]] = {
    "none": {"name": "none"},
    "bf16": {"name": "bf16"},
    "fp16": {"name": "fp16"},
    "int8": {"name": "int8"},
    "int8 to the nearest, blocks of 100": {"name": "int8", "rounding": "nearest", "block": 100},
    "qsgd 2": {"name": "qsgd", "bits": 2},
    "qsgd 4": {"name": "qsgd"},
    "qsgd 8": {"name": "qsgd", "bits": 8},
    "qsgd 2 inf blocks": {"name": "qsgd", "bits": 2, "norm": "inf", "block": 512},
    "qsgd 4 l2 blocks": {"name": "qsgd", "bits": 4, "block": 36},
    "qsgd 2 contractive": {"name": "qsgd", "bits": 2, "unbiased": False},
    "qsgd of 15 levels": {"name": "qsgd", "levels": 15},
    "qsgd of tensors": {"name": "qsgd", "per": "tensor", "norm": "inf"},
    "qsgd of tensors, 255 levels, contractive": {"name": "qsgd", "levels": 255, "per": "tensor", "unbiased": False},
    "qsgd of 1 level, blocks": {"name": "qsgd", "levels": 1, "block": 36},
    "natural": {"name": "natural"},
    "sign": {"name": "sign"},
    "sign of the vector": {"name": "sign", "norms": "vector"},
    "top-k": {"name": "top-k", "fraction": 0.1},
    "top-1": {"name": "top-k", "k": 1},
    "top-k then int8": {"name": "top-k", "fraction": 0.1, "values": "int8"},
    "top-k then sign": {"name": "top-k", "fraction": 0.1, "values": "sign"},
    "top-k of tensors": {"name": "top-k", "fraction": 0.05, "per": "tensor"},
    "top-k of tensors then sign": {"name": "top-k", "k": 20, "per": "tensor", "values": "sign"},
    "top-all": {"name": "top-k", "fraction": 1.0},
    "threshold": {"name": "threshold", "fraction": 0.1},
    "random-k of tensors then qsgd of tensors": {
        "name": "random-k",
        "fraction": 0.2,
        "per": "tensor",
        "values": {"name": "qsgd", "levels": 3, "per": "tensor", "unbiased": False},
    },
    "threshold of tensors": {"name": "threshold", "fraction": 0.1, "per": "tensor"},
    "threshold then fp16": {"name": "threshold", "fraction": 0.02, "values": {"name": "fp16"}},
    "block-top-k": {"name": "block-top-k"},
    "block-top-k 3 of 700 then qsgd": {
        "name": "block-top-k",
        "block": 700,
        "keep": 3,
        "values": {"name": "qsgd", "bits": 8},
    },
    "random-k": {"name": "random-k", "fraction": 0.1},
    "random-k unbiased": {"name": "random-k", "fraction": 0.25, "unbiased": True},
    "random-k of tensors": {"name": "random-k", "fraction": 0.1, "per": "tensor"},
    "random-k of tensors own unbiased": {
        "name": "random-k",
        "fraction": 0.3,
        "per": "tensor",
        "shared": False,
        "unbiased": True,
    },
    "random-k own": {"name": "random-k", "fraction": 0.1, "shared": False},
    "random-k own unbiased then natural": {
        "name": "random-k",
        "fraction": 0.3,
        "shared": False,
        "unbiased": True,
        "values": {"name": "natural"},
    },
    "sketch": {"name": "sketch", "fraction": 0.1},
    "sketch unbiased": {"name": "sketch", "fraction": 0.25, "unbiased": True},
    "low-rank": {"name": "low-rank"},
    "low-rank 4": {"name": "low-rank", "rank": 4},
}
"""Those whose bytes and equations the tests know."""
EXAMPLE = "the manual's example"
OPTIONS = {name: {"name": name} for name in COMPRESSORS.keys() - {each["name"] for each in LISTED.values()}} | LISTED
ENTRIES = [*LISTED, *sorted(OPTIONS.keys() - LISTED.keys()), EXAMPLE]
SIZE = 5003
LAYOUT: Layout = (
    Block("hidden.weight", (50, 60), 0),
    Block("hidden.bias", (50,), 3000),
    Block("embedding", (1000,), 3050),
    Block("convolution", (19, 1, 47), 4050),
    Block("scale", (), 4943),
    Block("last", (59,), 4944),
)
DTYPES = [torch.float32, torch.float64]
RANDOM = [
    name
    for name in LISTED
    if any(word in name for word in ("int8", "qsgd", "natural", "random", "sketch", "low-rank"))
    and "nearest" not in name
]
KEY = RandomKey(seed=5, round=17, node=3)


def made(name: str, size: int, dtype: torch.dtype = torch.float32) -> Compressor:
    """The entry's compressor, of the layout where the size is that of it."""
    return build_entry(name, Space(size, dtype, LAYOUT if size == SIZE else ()))


def build_entry(name: str, space: Space) -> Compressor:
    return RandomSign(space) if name == EXAMPLE else build_compressor(OPTIONS[name], space)


def list_results(compressor: Compressor, x: Tensor, h: Tensor) -> list[Tensor]:
    """Messages of the three encodings, what they leave behind, and the vector and sums that are made of them."""
    reference, residual, empty = h.clone(), x.clone(), compressor.allocate_message(x.device).fill_(0xFF)
    plain = compressor.encode(x, empty.clone(), KEY)
    of_difference = compressor.encode_difference(x, reference, empty.clone(), KEY, step=0.3)
    of_residual = compressor.encode_residual(residual, empty.clone(), KEY)
    out, sums, wide = torch.full_like(x, 7.0), h.clone(), h.to(torch.float64, copy=True)
    compressor.decode(plain, out, KEY)
    messages = {4: plain, 1: of_difference}
    compressor.add(sums, {4: 0.7, 1: -0.1}, messages, KEY)
    compressor.add(wide, {4: 0.7, 1: 0.1}, messages, KEY)
    return [plain, of_difference, of_residual, reference, residual, out, sums, wide]


def drawn_exactly(size: int, dtype: torch.dtype = torch.float32, seed: int = 0) -> Tensor:
    """Numbers whose sums, and sums of squares in float64, are the same in any order."""
    return drawn(size, dtype, seed).mul_(64).round_().div_(64)


def drawn(size: int, dtype: torch.dtype = torch.float32, seed: int = 0) -> Tensor:
    """Numbers of different magnitudes, both zeros among them where there is room."""
    return _draw(size, dtype, seed).clone()


@lru_cache(maxsize=32)
def _draw(size: int, dtype: torch.dtype, seed: int) -> Tensor:
    random = np.random.default_rng(seed)
    x = torch.from_numpy(random.standard_normal(size) * np.exp(random.standard_normal(size))).to(dtype)
    if size > 2:
        x[0], x[size // 2] = -0.0, 0.0
    return x


def decoded(compressor: Compressor, x: Tensor, key: RandomKey = KEY) -> Tensor:
    """C(x), over a message."""
    message = compressor.encode(x, compressor.allocate_message(), key)
    return compressor.decode(message, torch.full_like(x, 7.0), key)


def same_bits(one: Tensor, other: Tensor) -> bool:
    return one.numpy().tobytes() == other.numpy().tobytes()
