"""Language models that map characters `(b, context)` to logits of the next character `(b, context, vocabulary)`.

GPT is a small version of the decoder of Radford et al. 2019: learned positions, LayerNorm before attention and MLP
(pre-norm), GELU, and initial weights of standard deviation 0.02, divided by sqrt(2 layers) for those that write to the
residual stream.
"""

from math import sqrt

import torch
from torch import Tensor, nn
from torch.nn.functional import scaled_dot_product_attention

INITIAL_STD = 0.02


class RecurrentModel(nn.Module):
    """An embedding, a GRU with a zero initial state, and a linear layer."""

    def __init__(self, vocabulary: int, width: int, layers: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(vocabulary, width)
        self.gru = nn.GRU(width, width, layers, batch_first=True)
        self.head = nn.Linear(width, vocabulary)

    def forward(self, characters: Tensor) -> Tensor:
        states, _ = self.gru(self.embedding(characters))
        logits: Tensor = self.head(states)
        return logits


class CausalAttention(nn.Module):
    """Causal self-attention: `(b, context, width)` to the same shape."""

    def __init__(self, width: int, heads: int, dropout: float) -> None:
        super().__init__()
        self.heads = heads
        self.dropout = dropout
        self.inward = nn.Linear(width, 3 * width)
        self.outward = nn.Linear(width, width)

    def forward(self, x: Tensor) -> Tensor:
        projected = self.inward(x).unflatten(-1, (3, self.heads, -1)).permute(2, 0, 3, 1, 4)
        queries, keys, values = projected.unbind()  # each (b, heads, context, width / heads)
        dropout = self.dropout if self.training else 0.0
        attended = scaled_dot_product_attention(queries, keys, values, dropout_p=dropout, is_causal=True)
        output: Tensor = self.outward(attended.transpose(1, 2).flatten(2))
        return output


class TransformerBlock(nn.Module):
    """A pre-norm block: x + attention(norm(x)), then x + mlp(norm(x))."""

    def __init__(self, width: int, heads: int, dropout: float) -> None:
        super().__init__()
        self.before_attention = nn.LayerNorm(width)
        self.before_hidden = nn.LayerNorm(width)
        self.attention = CausalAttention(width, heads, dropout)
        self.hidden = nn.Sequential(nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))
        self.dropout = nn.Dropout(dropout)

    def forward(self, x: Tensor) -> Tensor:
        x = x + self.dropout(self.attention(self.before_attention(x)))
        output: Tensor = x + self.dropout(self.hidden(self.before_hidden(x)))
        return output


class Transformer(nn.Module):
    """A small GPT; `context` is the maximum sequence length."""

    def __init__(self, vocabulary: int, context: int, width: int, heads: int, layers: int, dropout: float) -> None:
        super().__init__()
        self.embedding = nn.Embedding(vocabulary, width)
        self.positions = nn.Embedding(context, width)
        self.blocks = nn.Sequential(*(TransformerBlock(width, heads, dropout) for _ in range(layers)))
        self.norm = nn.LayerNorm(width)
        self.head = nn.Linear(width, vocabulary, bias=False)
        for name, parameter in self.named_parameters():
            if parameter.ndim == 2:
                writes_residual = name.endswith(("outward.weight", "hidden.2.weight"))
                nn.init.normal_(parameter, std=INITIAL_STD / sqrt(2 * layers) if writes_residual else INITIAL_STD)
            elif name.endswith("bias"):
                nn.init.zeros_(parameter)

    def forward(self, characters: Tensor) -> Tensor:
        positions = torch.arange(characters.shape[1], device=characters.device)
        logits: Tensor = self.head(self.norm(self.blocks(self.embedding(characters) + self.positions(positions))))
        return logits
