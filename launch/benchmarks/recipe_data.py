"""The data sets of `launch.benchmarks.recipes` that the package does not have."""

import gzip
from functools import cache
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

DISTILGPT2 = "distilbert/distilgpt2"
MINILM = "sentence-transformers/all-MiniLM-L6-v2"
DICTIONARY = Path("/usr/share/dictd/gcide.dict.dz")
NOUNS = Path("/usr/share/wordnet/data.noun")
CONTEXT = 32
"""Tokens in a sample of the dictionary."""
NOUN_CLASSES = 26
FIRST_NOUN_CLASS = 3
"""WordNet numbers the classes of adjectives and adverbs before those of nouns."""
BAG_WORDS = 4000
PIECES = 1024
"""The vocabulary of the wide models."""
WIDE_CONTEXT = 64


class Samples(NamedTuple):
    """A data set in the form that an experiment's `data` function returns."""

    train_inputs: Tensor
    train_targets: Tensor
    test_inputs: Tensor
    test_targets: Tensor


def _shuffle(count: int) -> Tensor:
    return torch.randperm(count, generator=torch.Generator().manual_seed(0))


def _hold_out(inputs: Tensor, targets: Tensor, count: int) -> Samples:
    return Samples(inputs[count:], targets[count:], inputs[:count], targets[:count])


def _read_dictionary(nbytes: int) -> str:
    with gzip.open(DICTIONARY) as file:
        return " ".join(file.read(nbytes).decode(errors="replace").split())


@cache
def tokenize_dictionary() -> Tensor:
    """Return shuffled windows `(samples, CONTEXT + 1)` of distilgpt2's tokens from the dictionary."""
    from transformers import AutoTokenizer

    text = _read_dictionary(500_000)
    tokens = torch.tensor(AutoTokenizer.from_pretrained(DISTILGPT2)(text, verbose=False).input_ids)
    windows = tokens.unfold(0, CONTEXT + 1, CONTEXT + 1)
    return windows[_shuffle(len(windows))]


def load_tokens(renumbered: bool = False) -> Samples:
    """Return the dictionary's tokens, each with the next as its target; `renumbered` counts only those that occur."""
    windows = tokenize_dictionary()
    if renumbered:
        _, windows = windows.unique(return_inverse=True)
    return _hold_out(windows[:, :-1], windows[:, 1:], 48)


def load_pieces() -> Samples:
    """Return windows of the dictionary in a small vocabulary of byte pairs, each piece with the next as its target."""
    from tokenizers import ByteLevelBPETokenizer

    text = _read_dictionary(16_000_000)
    chapters = [text[start : start + 100_000] for start in range(0, len(text), 100_000)]
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(chapters[::8], vocab_size=PIECES, show_progress=False)
    pieces = torch.cat([torch.tensor(tokenizer.encode(chapter).ids) for chapter in chapters])
    windows = pieces.unfold(0, WIDE_CONTEXT + 1, WIDE_CONTEXT + 1)
    windows = windows[_shuffle(len(windows))]
    return _hold_out(windows[:, :-1], windows[:, 1:], 512)


def _read_definitions(count: int) -> tuple[list[str], Tensor]:
    """Return a random choice of WordNet's definitions of nouns, and their classes `(count,)`."""
    entries = [line for line in NOUNS.read_text().splitlines() if not line.startswith(" ")]
    chosen = [entries[index] for index in _shuffle(len(entries))[:count].tolist()]
    classes = torch.tensor([int(entry.split()[1]) - FIRST_NOUN_CLASS for entry in chosen])
    return [entry.partition("| ")[2] for entry in chosen], classes


@cache
def tokenize_definitions() -> tuple[Tensor, Tensor]:
    """Return the first 12 of MiniLM's tokens `(samples, 12)` of definitions of nouns, and their classes."""
    from transformers import AutoTokenizer

    definitions, classes = _read_definitions(4000)
    tokenizer = AutoTokenizer.from_pretrained(MINILM)
    return torch.tensor(tokenizer(definitions, max_length=12, truncation=True, padding="max_length").input_ids), classes


def load_definitions() -> Samples:
    """Return definitions of nouns with their classes. Only tokens that occur are numbered, and padding is 0."""
    tokens, classes = tokenize_definitions()
    _, renumbered = tokens.unique(return_inverse=True)
    return _hold_out(renumbered, classes, 800)


def load_bags_of_words() -> Samples:
    """Return which of the most frequent words each definition of a noun has, as bytes, with the noun's class."""
    from sklearn.feature_extraction.text import CountVectorizer

    definitions, classes = _read_definitions(34_000)
    bags = CountVectorizer(max_features=BAG_WORDS, binary=True).fit_transform(definitions)
    return _hold_out(torch.from_numpy(bags.astype("uint8").toarray()), classes, 4000)


def load_raw_table() -> Samples:
    """Return the breast cancer data of Wolberg, Street and Mangasarian, as both training and test samples.

    The features are not standardized: their standard deviations differ by a factor of 200,000.
    """
    from sklearn.datasets import load_breast_cancer

    table = load_breast_cancer()
    features = torch.from_numpy(table.data - table.data.mean(0)).float() / 100
    classes = torch.from_numpy(table.target)
    return Samples(features, classes, features, classes)
