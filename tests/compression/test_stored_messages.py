"""Checkpoints hold messages in flight. Those that release 0.5 wrote decode to the bits that their sender has added."""

from typing import Any
from zlib import crc32

import torch

from decentral.compression import Space, build_compressor
from decentral.interface.peer import Block
from tests.compression.entries import KEY
from tests.support.combinations import for_each_row

SPACE = Space(14, torch.float32, (Block("w", (3, 4), 0), Block("b", (2,), 12)))
STORED = [
    ("bf16", "573f693f113e42bf75bf8fbe283f7d3fd33e0bbf80bf09bfd73e7e3f", 0xCE8493CA),
    ("fp16", "bb3a463b84300ebaacbb78b44239ea3b98365ab800bc4bb8b936ed3b", 0x0FCBC2A8),
    ({"name": "int8", "block": 8}, "6c74129f85dc557f35bb81bc367e95467d3f5cff7f3f", 0x11256283),
    ({"name": "qsgd", "bits": 2, "unbiased": False}, "001f30001ba72e40", 0xC6A54429),
    ("qsgd", "22e0fd22f1fd311ba72e40", 0xAB942AF4),
    (
        {"name": "qsgd", "levels": 15, "per": "tensor", "unbiased": False},
        "9442a5dcac9225563ba680204065bb893f",
        0xCCCBF096,
    ),
    ({"name": "qsgd", "levels": 300}, "8841c65336c3385457665ac1e34b3c5a65061ba72e40", 0x127C4983),
    ("natural", "7e7e7c7f7f7d7f7f7e7e7f7e7e7f380e", 0xB4EBADB7),
    ("sign", "380e17392b3f4294343f", 0xD19E5CDC),
    ({"name": "top-k", "k": 3, "values": "sign"}, "02214a7e3f070a0d07", 0x0F5E64E4),
    ({"name": "block-top-k", "block": 8}, "95467d3f5cff7fbf0702", 0x37DE7A88),
    (
        {"name": "random-k", "k": 2, "per": "tensor", "shared": False},
        "cfbd41bf3201d33e72987d3f2220d73e6d8c854b6b658219",
        0xA90D509E,
    ),
    ({"name": "sketch", "fraction": 0.2}, "79a968be41ffe13deea554534b453722", 0x5F546F04),
    ("low-rank", "1af8893d4c6023bf5955443f12177c3f46e935bee89d96bfb2048cbf2220d73e72987d3f", 0x783125CE),
]
"""A compression, its message of sin(1), ..., sin(14), and the CRC-32 of the vector that 0.5 decoded."""


@for_each_row(("compression", "message", "checksum"), STORED)
def test_a_stored_message_decodes_to_the_same_bits(compression: Any, message: str, checksum: int) -> None:
    content = torch.tensor([*bytes.fromhex(message)], dtype=torch.uint8)
    assert crc32(build_compressor(compression, SPACE).unpack(content, 14, KEY).numpy().tobytes()) == checksum
