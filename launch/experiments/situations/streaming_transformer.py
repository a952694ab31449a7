"""The model of the situations on text: a transformer of one layer without biases, with 15,936 parameters."""

import torch
from torch import Tensor, nn
from torch.nn.functional import embedding, layer_norm, scaled_dot_product_attention

SYMBOLS, CONTEXT, WIDTH, HEADS = 48, 16, 32, 2


def draw_matrix(rows: int, columns: int) -> nn.Parameter:
    """Return normal weights of variance 1 / rows."""
    return nn.Parameter(torch.randn(rows, columns) / rows**0.5)


class OneLayer(nn.Module):
    """Maps characters `(b, CONTEXT)` to logits of the next ones `(b, CONTEXT, SYMBOLS)`."""

    def __init__(self) -> None:
        super().__init__()
        self.symbols, self.positions = draw_matrix(SYMBOLS, WIDTH), draw_matrix(CONTEXT, WIDTH)
        self.inward, self.outward = draw_matrix(WIDTH, 3 * WIDTH), draw_matrix(WIDTH, WIDTH)
        self.up, self.down = draw_matrix(WIDTH, 4 * WIDTH), draw_matrix(4 * WIDTH, WIDTH)
        self.gains = nn.Parameter(torch.zeros(2, WIDTH))  # of both norms, minus 1: weight decay leads to 1
        self.head = draw_matrix(WIDTH, SYMBOLS)

    def forward(self, characters: Tensor) -> Tensor:
        before_attention, before_hidden = self.gains + 1
        x = embedding(characters, self.symbols) + self.positions
        projected = (layer_norm(x, [WIDTH], before_attention) @ self.inward).unflatten(-1, (3, HEADS, -1))
        attended = scaled_dot_product_attention(*projected.permute(2, 0, 3, 1, 4), is_causal=True)
        x = x + attended.transpose(1, 2).flatten(2) @ self.outward
        x = x + (layer_norm(x, [WIDTH], before_hidden) @ self.up).relu() @ self.down
        return layer_norm(x, [WIDTH]) @ self.head
