"""The models and the optimizer of `launch.benchmarks.recipes` that the package does not have."""

from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.functional import scaled_dot_product_attention

from decentral.data.text import DICTIONARY_SYMBOLS
from decentral.optim import Muon
from launch.benchmarks.recipe_data import (
    BAG_WORDS,
    CONTEXT,
    DISTILGPT2,
    MINILM,
    NOUN_CLASSES,
    PIECES,
    WIDE_CONTEXT,
    tokenize_definitions,
    tokenize_dictionary,
)

GPT_WIDTH = 64
HEAD_WIDTH = 64


class PartedBatchNorm(nn.BatchNorm2d):
    """Normalizes equal parts of a batch each by itself, as the ranks of DDP do."""

    def __init__(self, channels: int, parts: int) -> None:
        super().__init__(channels, momentum=1 - 0.9 ** (1 / parts))
        self.parts = parts

    def forward(self, images: Tensor) -> Tensor:
        if not self.training:
            return super().forward(images)
        return torch.cat([*map(super().forward, images.chunk(self.parts))])


def build_batch_norm_cnn(parts: int = 1) -> nn.Module:
    """Return two convolutions with BatchNorm and a linear layer, for images of 14 by 14 pixels."""
    norm = nn.BatchNorm2d if parts == 1 else partial(PartedBatchNorm, parts=parts)
    first = [nn.Conv2d(1, 16, 3, 2, 1, bias=False), norm(16), nn.ReLU()]
    second = [nn.Conv2d(16, 32, 3, 2, 1, bias=False), norm(32), nn.ReLU()]
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(32 * 4 * 4, 10))


def build_group_norm_cnn() -> nn.Module:
    """Return three convolutions with GroupNorm and a linear layer, for images of 14 by 14 pixels."""
    layers: list[nn.Module] = []
    for planes, channels, stride in ((1, 16, 1), (16, 32, 2), (32, 64, 2)):
        layers += [nn.Conv2d(planes, channels, 3, stride, 1, bias=False), nn.GroupNorm(4, channels), nn.ReLU()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(64 * 4 * 4, 10))


class CharacterGPT(nn.Module):
    """Two of torch's transformer layers, which predict the next character of the dictionary."""

    def __init__(self) -> None:
        super().__init__()
        self.characters = nn.Embedding(DICTIONARY_SYMBOLS, GPT_WIDTH)
        self.positions = nn.Parameter(0.1 * torch.randn(CONTEXT, GPT_WIDTH))
        nn.init.normal_(self.characters.weight, std=0.1)
        options = {"nhead": 2, "dim_feedforward": 4 * GPT_WIDTH, "dropout": 0, "batch_first": True, "norm_first": True}
        self.layers = nn.ModuleList(nn.TransformerEncoderLayer(GPT_WIDTH, **options) for _ in range(2))
        self.head = nn.Sequential(nn.LayerNorm(GPT_WIDTH), nn.Linear(GPT_WIDTH, DICTIONARY_SYMBOLS))
        self.causal_mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)

    def forward(self, characters: Tensor) -> Tensor:
        states = self.characters(characters) + self.positions
        for layer in self.layers:
            states = layer(states, self.causal_mask.to(states.device), is_causal=True)
        return self.head(states)


class WideLayer(nn.Module):
    """A causal transformer layer without biases in its products."""

    def __init__(self, width: int) -> None:
        super().__init__()
        linear = partial(nn.Linear, bias=False)
        self.heads = nn.Sequential(nn.LayerNorm(width), linear(width, 3 * width), nn.Unflatten(2, (-1, HEAD_WIDTH)))
        self.merge = linear(width, width)
        self.mlp = nn.Sequential(nn.LayerNorm(width), linear(width, 4 * width), nn.ReLU(), linear(4 * width, width))

    def forward(self, states: Tensor) -> Tensor:
        attended = scaled_dot_product_attention(*self.heads(states).transpose(1, 2).chunk(3, 1), is_causal=True)
        states = states + self.merge(attended.transpose(1, 2).flatten(2))
        return states + self.mlp(states)


class WideGPT(nn.Module):
    """Layers that predict the next piece of the dictionary."""

    def __init__(self, width: int, layers: int = 2) -> None:
        super().__init__()
        self.pieces = nn.Embedding(PIECES, width)
        self.positions = nn.Parameter(torch.empty(WIDE_CONTEXT, width))
        self.layers = nn.Sequential(*(WideLayer(width) for _ in range(layers)), nn.LayerNorm(width))
        self.head = nn.Linear(width, PIECES, bias=False)
        for matrix in (parameter for parameter in self.parameters() if parameter.dim() == 2):
            nn.init.normal_(matrix, std=0.02)

    def forward(self, pieces: Tensor) -> Tensor:
        return self.head(self.layers(self.pieces(pieces) + self.positions))


class HiddenMuon(Muon):
    """Muon for the hidden matrices of `CharacterGPT`, and AdamW for its embeddings, head and vectors."""

    def _select_part(self, parameter: Tensor) -> torch.optim.Optimizer:
        # An optimizer sees no names, but no hidden matrix has the shape of the embeddings or the head.
        is_outer = parameter.shape in ((DICTIONARY_SYMBOLS, GPT_WIDTH), (CONTEXT, GPT_WIDTH))
        return self._adamw if is_outer else super()._select_part(parameter)


class BagClassifier(nn.Module):
    """A perceptron with one hidden layer, which classifies bags of words."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(BAG_WORDS, 64), nn.ReLU(), nn.Linear(64, NOUN_CLASSES))

    def forward(self, bags: Tensor) -> Tensor:
        return self.layers(bags.float())


class NarrowEmbedding(nn.Module):
    """Classifies bags of words by embeddings of width 10, so that several rows share a block of the quantizer."""

    def __init__(self) -> None:
        super().__init__()
        self.embeddings = nn.Parameter(0.01 * torch.randn(BAG_WORDS, 10))
        self.head = nn.Linear(10, NOUN_CLASSES)

    def forward(self, bags: Tensor) -> Tensor:
        return self.head(bags.float() @ self.embeddings)


def _select_rows(embedding: nn.Embedding, rows: Tensor) -> nn.Embedding:
    return nn.Embedding.from_pretrained(embedding.weight.detach()[rows], freeze=False)


class ShortMiniLM(nn.Module):
    """The first two layers of the pretrained MiniLM with a new head, and embeddings of only the tokens that occur."""

    def __init__(self) -> None:
        from transformers import AutoModel

        super().__init__()
        no_dropout = {"hidden_dropout_prob": 0, "attention_probs_dropout_prob": 0}
        self.encoder = AutoModel.from_pretrained(MINILM, num_hidden_layers=2, add_pooling_layer=False, **no_dropout)
        tokens, _ = tokenize_definitions()
        self.encoder.set_input_embeddings(_select_rows(self.encoder.get_input_embeddings(), tokens.unique()))
        self.head = nn.Linear(self.encoder.config.hidden_size, NOUN_CLASSES)

    def forward(self, tokens: Tensor) -> Tensor:
        states = self.encoder(tokens, attention_mask=tokens != 0).last_hidden_state
        return self.head(states[:, 0])


class ShortDistilGPT2(nn.Module):
    """The first layers of the pretrained distilgpt2, with embeddings of only the tokens and positions that occur.

    Args:
        layers: how many of its six layers are kept.
        lora: whether only adapters of rank 8 on the attention's input are trained.
    """

    def __init__(self, layers: int, lora: bool = False) -> None:
        from peft import LoraConfig, inject_adapter_in_model
        from transformers import AutoModel

        super().__init__()
        no_dropout = {"resid_pdrop": 0, "embd_pdrop": 0, "attn_pdrop": 0}
        self.decoder = AutoModel.from_pretrained(DISTILGPT2, n_layer=layers, use_cache=False, **no_dropout)
        self.decoder.wte = _select_rows(self.decoder.wte, tokenize_dictionary().unique())
        self.decoder.wpe = _select_rows(self.decoder.wpe, torch.arange(CONTEXT))
        if lora:
            adapters = LoraConfig(r=8, lora_alpha=16, target_modules=["c_attn"], fan_in_fan_out=True)
            inject_adapter_in_model(adapters, self.decoder)

    def forward(self, tokens: Tensor) -> Tensor:
        return nn.functional.linear(self.decoder(tokens).last_hidden_state, self.decoder.wte.weight)
