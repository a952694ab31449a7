"""The one way from the bytes of a file to its text, and the characters that are copied with text from pages."""

import re
from typing import Literal, NamedTuple

LEGACY = "cp1252"
"""Windows' code page of Western Europe, for files that are not in Unicode."""

# Given all its code pages, chardet reads `Köln` in a table as Thai. Another code page is named by the key `encoding`.
_CANDIDATES = ("ascii", "utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", LEGACY)

_INVISIBLE = re.compile("[\u200b\u200e\u200f\u202a-\u202e\u2060\ufeff]")
SPACES = dict.fromkeys([0xA0, 0x1680, *range(0x2000, 0x200B), 0x202F, 0x205F, 0x3000], " ")
"""Table for `str.translate` from other spaces, such as non-breaking ones, to the plain one."""

QUOTES = dict.fromkeys(map(ord, "“”„‟"), '"')
"""Table for `str.translate` from typographic quotation marks to plain ones."""


class Text(NamedTuple):
    """The text of a file, without a byte-order mark."""

    content: str
    encoding: str
    is_guess: bool  # whether it has letters of a code page that nobody named


class NoTextError(ValueError):
    """A file is binary, or not in the encoding that is named."""


def find_encoding(content: bytes) -> str:
    """Return the encoding of a text, as chardet finds it: one of Unicode, or else `LEGACY`.

    Raises:
        NoTextError: the bytes are no text.
    """
    import chardet  # only those who read a file wait for it

    # By default it reads only the beginning, and a table's first accent may be in its last row.
    found = chardet.detect(content, max_bytes=len(content) + 1, include_encodings=_CANDIDATES, compat_names=False)
    if found["encoding"] is None:
        raise NoTextError("is not valid text: it contains binary data")
    return "utf-8" if found["encoding"] == "ascii" else found["encoding"]


def read_text(
    content: bytes,
    encoding: str | None = None,
    *,
    code_page: str = LEGACY,
    errors: Literal["strict", "replace"] = "strict",
) -> Text:
    """Decode the bytes of a file.

    Args:
        encoding: what the user says; found if None.
        code_page: the encoding if none is given, and the text is not in Unicode.
        errors: as in `bytes.decode`.

    Raises:
        NoTextError: the bytes are no text in that encoding, or it is unknown.
    """
    used = encoding or find_encoding(content)
    if encoding is None and used == LEGACY:
        used = code_page
    try:
        text = content.decode(used, errors)
    except LookupError as error:
        raise NoTextError(f"found the encoding {used!r}, which is no codec of Python, as cp1251 is") from error
    except UnicodeError as error:
        raise NoTextError(f"is not valid text in {used} ({getattr(error, 'reason', error)})") from error
    is_guess = encoding is None and used == LEGACY and not text.isascii()
    return Text(text.removeprefix("\ufeff"), used, is_guess)


def decode(content: bytes, errors: Literal["strict", "replace"] = "strict") -> str:
    """Return what `read_text` finds, without invisible characters."""
    return remove_invisible(read_text(content, errors=errors).content)


def remove_invisible(text: str) -> str:
    """Remove marks of byte order and direction, and spaces of no width, which are copied with text from pages."""
    return _INVISIBLE.sub("", text)
