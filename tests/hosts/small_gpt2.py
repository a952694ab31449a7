"""A random GPT-2 of half a million parameters, in the place of distilgpt2."""

from collections import Counter
from pathlib import Path
from pydoc_data.topics import topics

import pytest
import torch

WORDS = 256


def save_small_gpt2(folder: Path) -> None:
    """Save it with a tokenizer for the most frequent words of Python's documentation, on which the guides train."""
    transformers, tokenizers = map(pytest.importorskip, ("transformers", "tokenizers"))
    counts = Counter(" ".join(topics.values()).split())
    words = ["<unknown>", *(word for word, _ in counts.most_common(WORDS - 1))]
    numbers = {word: number for number, word in enumerate(words)}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(numbers, words[0]))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(folder)
    config = transformers.GPT2Config(vocab_size=WORDS, n_embd=128, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0)
    torch.manual_seed(0)
    transformers.GPT2LMHeadModel(config).save_pretrained(folder)
