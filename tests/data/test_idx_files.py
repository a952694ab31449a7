"""IDX files are read to the byte; every corruption is told with the file, found and expected."""

import gzip
import re
import struct

import numpy as np
import pytest

from decentral.data.readers.idx_files import read_idx
from tests.data.files import fault, idx_bytes, images_of, labels_of
from tests.support.combinations import for_each_row


@for_each_row(
    ("content", "message"),
    [
        (b"", r"found an empty file; expected 0x00000803"),
        (b"\x00\x00", r"found magic number 0x0000; expected 0x00000803"),
        (b"\x89PNG\r\n\x1a\n", r"found magic number 0x89504e47; expected 0x00000803"),
        (struct.pack(">BBBB3I", 0, 0, 0x0D, 3, 1, 1, 1) + b"\0\0\0\0", r"magic number 0x00000d03; expected 0x00000803"),
        (idx_bytes(labels_of(5)), r"found magic number 0x00000801; expected 0x00000803"),
        (struct.pack("<I3I", 0x803, 1, 28, 28) + bytes(784), r"found magic number 0x03080000"),
        (idx_bytes(images_of(2))[:9], r"the header ends after 9 bytes; expected 16"),
        (idx_bytes(images_of(2))[:-1], r"declares 1,568 bytes of data, found only 1,567"),
        (idx_bytes(images_of(2)) + b"\0", r"declares 1,568 bytes of data, found more"),
        (idx_bytes(np.zeros((0, 28, 28), np.uint8)), r"declares 0 x 28 x 28 bytes"),
        (struct.pack(">BBBB3I", 0, 0, 8, 3, *[2**32 - 1] * 3), r"declares 4294967295 x .* expected 1 to 1,073,741,824"),
        (struct.pack(">BBBB3I", 0, 0, 8, 3, 2**20, 32, 32), r"declares 1,073,741,824 bytes of data, found only 0"),
    ],
)
@for_each_row("compressed", [False, True])
def test_a_corrupt_idx_file_is_refused(tmp_path, content, message, compressed):
    path = tmp_path / ("images.gz" if compressed else "images")
    path.write_bytes(gzip.compress(content) if compressed else content)
    text = fault(read_idx, path, 3)
    assert text.startswith(f"{path}: ")
    assert re.search(message, text)


@pytest.mark.parametrize(
    "damage",
    [
        lambda whole: whole[: len(whole) // 2],
        lambda whole: whole[:-8] + b"\0" * 8,
        lambda whole: whole[:99] + bytes([whole[99] ^ 0xFF]) + whole[100:],
    ],
    ids=["truncated", "wrong checksum", "flipped bits"],
)
def test_a_damaged_gzip_file_is_refused(tmp_path, damage):
    path = tmp_path / "images.gz"
    path.write_bytes(damage(gzip.compress(idx_bytes(images_of(3)))))
    text = fault(read_idx, path, 3)
    assert text.startswith(f"{path}: ")
    assert "download it again" in text


def test_a_gzip_bomb_is_not_unpacked_beyond_what_its_header_declares(tmp_path, monkeypatch):
    path = tmp_path / "images.gz"
    path.write_bytes(gzip.compress(idx_bytes(images_of(1)) + bytes(1_000_000)))
    asked = []
    read = gzip.GzipFile.read
    monkeypatch.setattr(gzip.GzipFile, "read", lambda self, size=-1: asked.append(size) or read(self, size))
    assert "found more" in fault(read_idx, path, 3)
    assert 0 < sum(asked) <= 16 + 785
    assert min(asked) > 0
