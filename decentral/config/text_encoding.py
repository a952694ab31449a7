"""Decodes text files as editors, spreadsheets and shells save them, with characters that are copied from pages."""

import re
from typing import Literal

LEGACY = "cp1252"
"""Windows' code page of Western Europe, for files that are neither UTF-8 nor UTF-16."""

_MARKS = {
    b"\xef\xbb\xbf": "utf-8-sig",
    b"\xff\xfe\0\0": "utf-32",
    b"\0\0\xfe\xff": "utf-32",
    b"\xff\xfe": "utf-16",
    b"\xfe\xff": "utf-16",
}
"""Encodings by their byte-order marks; that of UTF-16 also begins one of UTF-32."""

_INVISIBLE = re.compile("[\u200b\u200e\u200f\u202a-\u202e\u2060\ufeff]")
SPACES = dict.fromkeys([0xA0, 0x1680, *range(0x2000, 0x200B), 0x202F, 0x205F, 0x3000], " ")
"""Table for `str.translate` from other spaces, such as non-breaking ones, to the plain one."""

QUOTES = dict.fromkeys(map(ord, "“”„‟"), '"')
"""Table for `str.translate` from typographic quotation marks to plain ones."""


def find_encoding(content: bytes) -> str:
    """Return the encoding of a text: that of its byte-order mark, UTF-16 without one, UTF-8, or else `LEGACY`."""
    for mark, encoding in _MARKS.items():
        if content.startswith(mark):
            return encoding
    if b"\0" in content[:4]:  # UTF-16, whose first letters are plain ones
        return "utf-16-le" if content[1:2] == b"\0" else "utf-16-be"
    try:
        if not content.isascii():  # which needs no copy of a large file
            content.decode()
    except UnicodeDecodeError:
        return LEGACY
    return "utf-8"


def decode(content: bytes, errors: Literal["strict", "replace"] = "strict") -> str:
    """Decode a text, without invisible characters.

    Args:
        errors: as in `bytes.decode`.

    Raises:
        UnicodeDecodeError: it is in none of the encodings above.
    """
    return remove_invisible(content.decode(find_encoding(content), errors))


def remove_invisible(text: str) -> str:
    """Remove marks of byte order and direction, and spaces of no width, which are copied with text from pages."""
    return _INVISIBLE.sub("", text)
