"""Models with the units that can be permuted in them, counted from their definitions."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from decentral import config
from decentral.experiment.tasks.models import build_model


class Written(nn.Module):
    """Layers, and a function of them and the inputs as the forward pass."""

    def __init__(self, function: Callable[[Any, Tensor], Any], **layers: Any) -> None:
        super().__init__()
        self.function = function
        for name, layer in layers.items():
            setattr(self, name, layer)

    def forward(self, x: Tensor) -> Any:
        return self.function(self, x)


def around(function: Callable[[Any, Tensor], Tensor], **more: Any) -> nn.Module:
    """Hidden layers of 12 and 7 units, with a function of the first."""
    layers = {"c": nn.Linear(7, 3), "b": nn.Linear(12, 7), "a": nn.Linear(5, 12)}
    return Written(lambda m, x: m.c(m.b(function(m, m.a(x).tanh())).tanh()), **layers, **more)


def between(*layers: nn.Module) -> nn.Module:
    return nn.Sequential(nn.Conv2d(1, 12, 3), *layers, nn.Conv2d(12, 5, 1), nn.Tanh(), nn.Conv2d(5, 2, 1))


def built_in(section: Any, shape: tuple[int, ...]) -> nn.Module:
    return build_model(section, shape, 10, 0, torch.float32, Path())


def residual() -> nn.Module:
    def forward(m: Any, x: Tensor) -> Any:
        x = functional.relu(m.stem(x), inplace=True)
        y = m.block(x)
        y += x
        y = functional.adaptive_avg_pool2d(y, 2)
        return {"logits": m.head(y.view(y.size(0), -1))}

    block = nn.Sequential(nn.Conv2d(6, 9, 3, padding=1), nn.BatchNorm2d(9), nn.PReLU(9), nn.Conv2d(9, 6, 1))
    return Written(forward, stem=nn.Conv2d(1, 6, 3), block=block, head=nn.Linear(24, 3))


def tied() -> nn.Module:
    model = nn.Sequential(nn.Embedding(10, 6), nn.Linear(6, 11), nn.GELU(), nn.Linear(11, 6), nn.Linear(6, 10))
    model[4].weight = model[0].weight
    return model


def encoder() -> nn.Module:
    return nn.Sequential(nn.Embedding(10, 8), nn.TransformerEncoderLayer(8, 2, 13, batch_first=True), nn.Linear(8, 3))


def _erase_first(_: Any, h: Tensor) -> Tensor:
    h[:, 0] = 0
    return h


def _draw(*shape: int) -> nn.Parameter:
    return nn.Parameter(torch.randn(shape) / 3)


_GENERATOR = torch.Generator().manual_seed(0)
ROWS, IMAGES = torch.randn(12, 5, generator=_GENERATOR), torch.randn(4, 1, 8, 8, generator=_GENERATOR)
TEXTS = torch.randint(10, (4, 6), generator=_GENERATOR)

MODELS: dict[str, tuple[Callable[[], nn.Module], Tensor, list[int]]] = {
    "mlp": (lambda: built_in(config.MLP(name="mlp", hidden=[16] * 5), (5,)), ROWS, [16] * 5),
    "cnn": (lambda: built_in(config.CNN(name="cnn", channels=6), (1, 8, 8)), IMAGES, [6, 12]),
    "gpt": (lambda: built_in(config.GPT(name="gpt", width=8, heads=2, layers=2), (6,)), TEXTS, [8, 32, 32]),
    "residual": (residual, IMAGES, [6, 9]),
    "tied": (tied, TEXTS, [6, 11]),
    "encoder": (encoder, TEXTS, [13]),
    "x + Wx": (lambda: around(lambda m, h: h + m.d(h).relu(), d=nn.Linear(12, 12)), ROWS, [12, 7]),
    "products": (lambda: around(lambda m, h: (h @ m.w).sin() @ m.w.T, w=_draw(12, 4)), ROWS, [12, 4, 7]),
    "addmm": (lambda: around(lambda m, h: m.v.addmm(h, m.w), w=_draw(12, 12), v=_draw(12)), ROWS, [12, 12, 7]),
    "own norm": (lambda: around(lambda _, h: h / (1 + h**2).mean(-1, keepdim=True)), ROWS, [12, 7]),
    "axes": (lambda: around(lambda _, h: h[:, None].permute(2, 1, 0).transpose(0, 2)[:, 0]), ROWS, [12, 7]),
    "maxout": (lambda: around(lambda _, h: h.view(-1, 4, 3).amax(2, True).expand(-1, 4, 3).flatten(1)), ROWS, [4, 7]),
    "more rows": (lambda: around(lambda _, h: torch.cat([h, 1 - h])), ROWS, [12, 7]),
    "depthwise": (lambda: between(nn.ZeroPad2d(1), nn.Conv2d(12, 12, 3, groups=12)), IMAGES, [12, 5]),
    "upward": (lambda: between(nn.Upsample(7), nn.ConvTranspose2d(12, 12, 2)), IMAGES, [12, 12, 5]),
    "grouped": (lambda: between(nn.Conv2d(12, 12, 3, groups=2)), IMAGES, [5]),
    "two groupings": (lambda: between(nn.GroupNorm(2, 12), nn.GroupNorm(3, 12)), IMAGES, [5]),
    "cumsum": (lambda: around(lambda _, h: h.cumsum(1)), ROWS, [7]),
    "slices": (lambda: around(lambda _, h: torch.cat([h[:, 5:], h[:, :5]], 1)), ROWS, [7]),
    "assigned": (lambda: around(_erase_first), ROWS, [7]),
    "turned in place": (lambda: around(lambda _, h: h.transpose_(0, 1)), ROWS, [7]),
    "numpy": (lambda: around(lambda _, h: h * float(h.detach().numpy()[0, 0])), ROWS, [7]),
    "constant": (lambda: around(lambda m, h: h + m.k, k=nn.Buffer(torch.randn(12))), ROWS, [7]),
    "frozen": (lambda: around(lambda m, h: h + m.k, k=_draw(12).requires_grad_(False)), ROWS, [7]),
    "in training alone": (lambda: around(lambda m, h: h.flip(1) if m.training else h), ROWS, [7]),
}
