"""Python's own help texts, and a dictionary, as windows of characters; the target of each character is the next one.

`pydoc_data.topics` has one text for each topic of `help()`. Topics quote each other, so a paragraph is kept only where
it occurs first, with topics in alphabetical order: otherwise test samples would also occur in the training text.
"""

import zlib
from collections.abc import Iterator, Mapping
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from decentral.data.data_files import open_unpacked, unreadable_error
from decentral.errors import ConfigError

PARAGRAPH = "\n\n"
DICTIONARY_BYTES, DICTIONARY_SYMBOLS = 12_000_000, 48
HELD_OUT_CHARACTERS, TEST_WINDOWS = 400_000, 2000


class TextWindows(NamedTuple):
    """Windows of texts, with each character encoded as its index in the vocabulary."""

    train: Tensor  # (N, context + 1) int64
    test: Tensor  # (M, context + 1) int64
    origins: Tensor | None  # (N,) int64, index of each training window's text
    vocabulary: str  # the character of each index


def load_pydoc_topics() -> dict[str, str]:
    """Load the texts of Python's own help by topic, in alphabetical order."""
    from pydoc_data.topics import topics

    return {name: topics[name] for name in sorted(topics)}


def compute_digest(texts: Mapping[str, str]) -> str:
    """Compute the sha256 of texts and their names, which identifies Python's version of them."""
    joined = "\0".join(f"{name}\0{text}" for name, text in texts.items())
    return sha256(joined.encode()).hexdigest()


def cut_windows(texts: Mapping[str, str], context: int, test_fraction: float) -> TextWindows:
    """Cut texts into windows whose inputs do not overlap; the last windows of each text are for testing.

    Args:
        texts: by name.
        context: characters of a window's input; a window has one more, the target of the last.
        test_fraction: share of each text's windows for testing: at least one, but none from a text of one window.

    Raises:
        ValueError: no text is long enough for two windows.
    """
    vocabulary = "".join(sorted(set("".join(texts.values()))))
    train, test, origins = [], [], []
    for origin, text in enumerate(remove_repetitions(texts)):
        windows = [text[start : start + context + 1] for start in range(0, len(text) - context, context)]
        train_count = len(windows) - (max(1, round(test_fraction * len(windows))) if len(windows) > 1 else 0)
        train += windows[:train_count]
        test += windows[train_count:]
        origins += [origin] * train_count
    if not test:
        raise ValueError(f"no text of {len(texts)} has two windows of {context} characters")
    return TextWindows(
        _encode(train, vocabulary), _encode(test, vocabulary), torch.tensor(origins, device="cpu"), vocabulary
    )


def _encode(windows: list[str], vocabulary: str) -> Tensor:
    """Return each character's index in a sorted vocabulary, `(windows, length)` int64, for windows of equal length."""
    code_points = np.frombuffer("".join(windows).encode("utf-32-le"), "<u4")
    indices = np.searchsorted([ord(character) for character in vocabulary], code_points)
    return torch.from_numpy(indices).view(len(windows), -1)


def remove_repetitions(texts: Mapping[str, str]) -> Iterator[str]:
    """Yield each text without paragraphs that occurred before, in the same text or an earlier one."""
    seen: set[str] = set()
    for text in texts.values():
        kept = [part for part in dict.fromkeys(text.split(PARAGRAPH)) if part not in seen]
        seen.update(kept)
        yield PARAGRAPH.join(kept)


def read_dictionary(path: Path, context: int) -> TextWindows:
    """Read the beginning of a file of dictd, in small letters and with single spaces; its end is for testing.

    Raises:
        ConfigError: the file cannot be read, or is too short.
    """
    try:
        with open_unpacked(path) as file:
            codes = np.frombuffer(b" ".join(file.read(DICTIONARY_BYTES).lower().split()), np.uint8)
    except (OSError, EOFError, zlib.error) as error:
        raise unreadable_error(path, error) from error
    if len(codes) < 2 * HELD_OUT_CHARACTERS:
        raise ConfigError(f"{path}: found {len(codes):,} characters; a dictionary has millions: download it again")
    frequent = np.argsort(-np.bincount(codes, minlength=256), kind="stable")[: DICTIONARY_SYMBOLS - 1]
    indices = np.full(256, len(frequent))
    indices[frequent] = np.arange(len(frequent))
    characters = torch.from_numpy(indices[codes])
    train = characters[:-HELD_OUT_CHARACTERS].unfold(0, context + 1, context)
    test = characters[-HELD_OUT_CHARACTERS:].unfold(0, context + 1, HELD_OUT_CHARACTERS // TEST_WINDOWS)
    return TextWindows(train, test, None, "".join(map(chr, frequent)) + "\N{REPLACEMENT CHARACTER}")


def name_characters(vocabulary: str) -> list[str]:
    """Return a visible name for each character."""
    return ["space" if character == " " else repr(character)[1:-1] for character in vocabulary]


def next_character_loss(outputs: Tensor, targets: Tensor) -> Tensor:
    """Compute the mean cross entropy in nats, `()`: outputs `(b, context, vocabulary)`, targets `(b, context)`."""
    return cross_entropy(outputs.flatten(0, 1), targets.flatten())
