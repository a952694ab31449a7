"""A text file, or a folder of them, as windows of tokens; the target of each token is the next one."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch

from decentral import config
from decentral.config.text_encoding import NoTextError, read_text
from decentral.data.data_files import digest_files, list_files, read_whole, resolve_path
from decentral.data.dataset import Data
from decentral.data.text import name_characters, next_character_loss
from decentral.errors import ConfigError

TEXT_SUFFIXES = (".txt", ".md", ".rst", ".text")
"""In any letter case, and also before a further `.gz`."""
CONTEXT, TEST_PARTS = 64, 10
Paths = config.TableFile | config.DataFolder


class Tokenizer(NamedTuple):
    encode: Callable[[str], Sequence[int]]  # a whole text, with a token for its end if there is one
    size: int  # of the vocabulary


def list_texts(section: Paths, folder: Path) -> list[Path]:
    """Return the files of a section if it is text; a folder is if most of its files are."""
    path = resolve_path(folder, section.name)
    files = list_files(path, depth=8) if path.is_dir() else [path]
    texts = sorted(file for file in files if file.name.lower().removesuffix(".gz").endswith(TEXT_SUFFIXES))
    if section.context is None:
        return texts if 2 * len(texts) > len(files) else []
    if not texts and path.is_dir():
        raise ConfigError(
            f"{path}: found no text; required with `context`: files that end in {', '.join(TEXT_SUFFIXES)}"
        )
    return texts or files


def load_texts(section: Paths, files: Sequence[Path], tokenizer: Tokenizer | None) -> Data:
    """Join texts and cut them into windows; the ends of TEST_PARTS equal parts are held out.

    Args:
        tokenizer: None for one token for each character.

    Raises:
        ConfigError: a file cannot be read or is no text, the texts are too short, or the section has keys of a table.
    """
    for key in ("local", "label", "exclude", "include", "spellings", "decimal", "missing", "size", "test"):
        if getattr(section, key, None) not in (None, False, []):
            raise ConfigError(f"found {key} for a text, which has no use for it; remove it", (*section.path, key))
    texts = {file: text for file in files if (text := _read_text(file, getattr(section, "encoding", None))).strip()}
    names = None
    if tokenizer is None:
        tokenizer, names = _build_alphabet([*texts.values()])
    parts, context = (
        [np.asarray(tokenizer.encode(text), np.int64) for text in texts.values()],
        section.context or CONTEXT,
    )
    if (count := (sum(map(len, parts)) - 1) // context) < 2:
        found = f"found {sum(map(len, parts))} tokens in {section.name}"
        raise ConfigError(f"{found}; required: more than twice the context of {context}", (*section.path, "context"))
    windows = torch.from_numpy(np.concatenate(parts)).unfold(0, context + 1, context)
    is_test = _choose_test_windows(count, section.test_fraction)
    origins = np.searchsorted(np.cumsum([*map(len, parts)]), context * np.arange(count), side="right")
    train, test, has_origins = windows[~is_test], windows[is_test], len(texts) > 1
    return Data(
        train[:, :-1].contiguous(),
        train[:, 1:].contiguous(),
        test[:, :-1].contiguous(),
        test[:, 1:].contiguous(),
        loss=next_character_loss,
        classes=tokenizer.size,
        origins=torch.from_numpy(origins)[~is_test] if has_origins else None,
        origin_names=[file.name for file in texts] if has_origins else None,
        class_names=names,
        versions={Path(section.name).name: digest_files(files)},
    )


def _read_text(path: Path, encoding: str | None) -> str:
    try:
        text = read_text(read_whole(path), encoding, errors="strict" if encoding else "replace").content
    except NoTextError as error:
        raise ConfigError(f"{path}: {error}; give its `encoding`, or save it as UTF-8") from error
    if "\0" in text:
        raise ConfigError(f"{path}: found zero bytes, so it is not text; give a file of text, such as one in UTF-8")
    return text.replace("\r\n", "\n")


def _build_alphabet(texts: Sequence[str]) -> tuple[Tokenizer, list[str]]:
    alphabet = "".join(sorted(set[str]().union(*texts)))

    def to_codes(text: str) -> np.ndarray:
        return np.frombuffer(text.encode("utf-32-le"), np.uint32)

    def encode(text: str) -> Any:
        return np.searchsorted(to_codes(alphabet), to_codes(text))

    return Tokenizer(encode, len(alphabet)), name_characters(alphabet)


def _choose_test_windows(count: int, fraction: float) -> torch.Tensor:
    """Return `(count,)` flags, of which at least one is set and one is not."""
    held = min(max(round(fraction * count), 1), count - 1)
    is_test, parts = torch.zeros(count, dtype=torch.bool, device="cpu"), min(TEST_PARTS, held, count - held)
    for part in range(parts):
        size, end = (part + 1) * held // parts - part * held // parts, (part + 1) * count // parts
        is_test[end - size : end] = True
    return is_test
