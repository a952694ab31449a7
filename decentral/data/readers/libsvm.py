"""Read files in the format of LIBSVM and SVMlight: a label and then `index:value` for each feature that is not zero.

scikit-learn parses the lines. A first reading only measures the file, so that one that would not fit in memory as a
dense table is refused before any memory is taken.
"""

import bz2
import gzip
import lzma
import re
import zlib
from collections.abc import Callable, Iterator
from io import BytesIO
from itertools import islice
from pathlib import Path
from typing import IO, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from decentral.config.text_encoding import NoTextError, find_encoding
from decentral.data.data_files import GZIP_MAGIC, unreadable_error
from decentral.errors import ConfigError, MissingEnvironmentError

CHUNK_LINES = 4096
"""Lines that are parsed at a time."""
EXPECTED = "a label and ascending `index:value` in each line, such as `-1 3:1 11:0.5`"

_HEAD_BYTES = 4096  # from which the encoding is found: only comments have other letters than ASCII
_OPENERS: dict[bytes, Callable[..., IO[Any]]] = {GZIP_MAGIC: gzip.open, b"BZh": bz2.open, b"\xfd7zXZ": lzma.open}
_SAMPLE = re.compile(r"\s*[-+]?[\d.]+(?:\s+(?:qid|\d+):[-+\d.eE]+)+\s*")


class Extent(NamedTuple):
    """The size of a file's table."""

    rows: int
    last_index: int  # of any feature
    has_index_zero: bool  # features are usually counted from 1


def is_libsvm(path: Path) -> bool:
    """Return whether a file begins with a sample of this format."""
    try:
        return any(_SAMPLE.fullmatch(line) for _, line in islice(_read_samples(path), 1))
    except ConfigError:
        return False


def measure_libsvm(path: Path) -> Extent:
    """Count a file's samples and features.

    Raises:
        ConfigError: the file cannot be read, has no sample, or is of another format.
    """
    rows = 0
    last_index = 0
    has_index_zero = False
    for number, line in _read_samples(path):
        rows += 1
        index, colon, _ = line.rsplit(None, 1)[-1].partition(":")
        if colon and index.isdecimal():
            last_index = max(last_index, int(index))
        elif index != "qid" and len(line.split(None, 1)) > 1:
            raise _format_error(path, number, line)
        has_index_zero = has_index_zero or " 0:" in line or "\t0:" in line
    if not rows:
        raise ConfigError(f"{path}: has no sample; expected {EXPECTED}")
    return Extent(rows, last_index, has_index_zero)


def read_libsvm(path: Path, inputs: NDArray[Any], *, has_index_zero: bool) -> NDArray[np.float64]:
    """Write a file's features into `inputs: (N, d)`, and return its labels `(N,)`.

    Raises:
        ConfigError: a line is not of the format, or has a number that is not finite.
        MissingEnvironmentError: scikit-learn is not installed.
    """
    try:
        from sklearn.datasets import load_svmlight_file
    except ImportError as error:
        remedy = "run: pip install 'decentral[data]'"
        raise MissingEnvironmentError(f"{path} is read by scikit-learn, which is not installed; {remedy}") from error

    def parse(lines: list[str]) -> tuple[Any, Any] | None:
        """Return the sparse features and the labels of some lines; None if any is faulty."""
        text = BytesIO("\n".join(lines).encode())
        try:
            features, labels = load_svmlight_file(text, n_features=inputs.shape[1], zero_based=has_index_zero)
        except ValueError:
            return None
        return (features, labels) if np.isfinite(features.data).all() and np.isfinite(labels).all() else None

    all_labels = np.empty(len(inputs))
    samples = _read_samples(path)
    for start in range(0, len(inputs), CHUNK_LINES):
        chunk = list(islice(samples, CHUNK_LINES))
        if (parsed := parse([line for _, line in chunk])) is None:
            raise _format_error(path, *next(sample for sample in chunk if parse([sample[1]]) is None))
        inputs[start : start + CHUNK_LINES] = parsed[0].toarray()
        all_labels[start : start + CHUNK_LINES] = parsed[1]
    return all_labels


def _read_samples(path: Path) -> Iterator[tuple[int, str]]:
    """Yield the number and text of each line with a sample, without its comment; the file may be compressed."""
    try:
        with path.open("rb") as file:
            head = file.read(6)
        open_text = next((opener for magic, opener in _OPENERS.items() if head.startswith(magic)), open)
        with open_text(path, "rb") as file:
            encoding = find_encoding(file.read(_HEAD_BYTES))
        with open_text(path, "rt", encoding=encoding, errors="replace") as lines:
            for number, line in enumerate(lines, start=1):
                if sample := line.partition("#")[0].strip():
                    yield number, sample
    except (OSError, EOFError, zlib.error, lzma.LZMAError) as error:
        raise unreadable_error(path, error) from error
    except NoTextError as error:
        raise ConfigError(f"{path}: {error}; expected {EXPECTED}") from error


def _format_error(path: Path, number: int, line: str) -> ConfigError:
    return ConfigError(f"{path}:{number}: found {line[:50]!r}; required: {EXPECTED}, with finite numbers")
