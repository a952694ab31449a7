"""Ghost noise injection: the noise that BatchNorm has with small batches, without its normalization.

For each sample, a ghost batch is drawn from the minibatch with replacement. With means m and variances v by channel:

    x+ = (x - (m_ghost - m_batch)) / sqrt((v_ghost + eps) / (v_batch + eps))

No gradient flows through the statistics.

Reference: Kosson, Fan and Jaggi 2023 (arXiv:2305.17205).
"""

from collections.abc import Sequence
from fnmatch import fnmatchcase
from functools import partial

import torch
from torch import Tensor, nn

from decentral.patches.torch_names import NormBase

_NORMS = (NormBase, nn.GroupNorm, nn.LayerNorm, nn.RMSNorm)
_CONVOLUTIONS = (nn.Conv1d, nn.Conv2d, nn.Conv3d, nn.ConvTranspose1d, nn.ConvTranspose2d, nn.ConvTranspose3d)
_CHANNELS_LAST = (nn.Linear, nn.LayerNorm, nn.RMSNorm)


class GhostNoise(nn.Module):
    """Shifts and scales each channel of each sample at random in training mode; the identity in evaluation mode.

    Like dropout, it draws from torch's global generator.

    Args:
        size: samples in a ghost batch; fewer give more noise.
        eps: added to the variances.
        shift, scale: whether that part of the noise is applied.
        dim: dimension of the channels; dimension 0 is the batch dimension.
    """

    def __init__(
        self, size: int = 16, eps: float = 1e-3, *, shift: bool = True, scale: bool = True, dim: int = 1
    ) -> None:
        super().__init__()
        if size < 1 or not eps > 0:
            raise ValueError(f"found size {size} and eps {eps}; required: both above 0")
        if not (shift or scale):
            raise ValueError("found neither shift nor scale, which leaves no noise; turn one of them on")
        self.size, self.eps, self.shift, self.scale, self.dim = size, eps, shift, scale, dim

    def forward(self, x: Tensor) -> Tensor:
        if not self.training or x.ndim < 2 or len(x) < 2:  # a single sample is its own ghost batch
            return x
        offset, ratio = self._draw(x.detach().movedim(self.dim, 1).reshape(len(x), x.shape[self.dim], -1))
        shape = [len(x), *[1] * (x.ndim - 1)]
        shape[self.dim] = -1
        shifted = x - offset.reshape(shape).to(x.dtype) if self.shift else x
        return shifted * ratio.rsqrt().reshape(shape).to(x.dtype) if self.scale else shifted

    def _draw(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """Return the differences of means and the ratios of variances `(b, channels)` for `x: (b, channels, n)`."""
        x = x.to(torch.promote_types(x.dtype, torch.float32))
        centered = x - x.mean((0, 2), keepdim=True)
        means, squares = centered.mean(2), centered.square().mean(2)
        ghosts = torch.randint(len(x), (len(x), self.size), device=x.device)
        offset = means[ghosts].mean(1)
        variance = (squares[ghosts].mean(1) - offset.square()).clamp(min=0)
        return offset, (variance + self.eps) / (squares.mean(0) + self.eps)

    def extra_repr(self) -> str:
        return f"size={self.size}, eps={self.eps}, shift={self.shift}, scale={self.scale}, dim={self.dim}"


def add_ghost_noise(
    model: nn.Module,
    size: int = 16,
    eps: float = 1e-3,
    *,
    shift: bool = True,
    scale: bool = True,
    after: Sequence[str] | None = None,
) -> list[str]:
    """Apply `GhostNoise` to the outputs of some layers, in place; the model's `state_dict` is unchanged.

    Args:
        after: names of linear, convolution or normalization layers, with `*` as a wildcard. By default all
            normalization layers; in a model without any, all linear and convolution layers but the last.

    Returns:
        The names of the layers.

    Raises:
        ValueError: an option is not valid, or there is no such layer.

    Example:
        >>> decentral.nn.add_ghost_noise(model, size=4)
        ['0']
    """
    names = _select_layers(model, [after] if isinstance(after, str) else after)
    for layer in map(model.get_submodule, names):
        noise = GhostNoise(size, eps, shift=shift, scale=scale, dim=-1 if isinstance(layer, _CHANNELS_LAST) else 1)
        layer.register_forward_hook(partial(_apply_noise, noise))
    return names


def _apply_noise(noise: GhostNoise, layer: nn.Module, _inputs: object, output: Tensor) -> Tensor:
    return noise.forward(output) if layer.training else output


def _select_layers(model: nn.Module, patterns: Sequence[str] | None) -> list[str]:
    # Attention uses the weight of its output layer, and never calls that layer.
    uncalled = {layer.out_proj for layer in model.modules() if isinstance(layer, nn.MultiheadAttention)}
    kinds = (*_NORMS, nn.Linear, *_CONVOLUTIONS)
    layers = {name: each for name, each in model.named_modules() if isinstance(each, kinds) and each not in uncalled}
    for pattern in patterns or ():
        if not any(fnmatchcase(name, pattern) for name in layers):
            some = ", ".join([*layers][:8]) or "none"
            raise ValueError(f"found no linear, convolution or normalization layer {pattern!r}; the first are: {some}")
    if patterns:
        return [name for name in layers if any(fnmatchcase(name, pattern) for pattern in patterns)]
    names = [name for name, layer in layers.items() if isinstance(layer, _NORMS)] or [*layers][:-1]
    if not names:
        raise ValueError("found no normalization layer and no hidden layer for ghost noise; name a layer in `after`")
    return names
