"""An extra pass through a module must not count in its running statistics."""

from torch import Tensor, nn


def copy_buffers(module: nn.Module) -> dict[str, Tensor]:
    """Return a copy of each buffer by name."""
    return {name: buffer.clone() for name, buffer in module.named_buffers()}


def restore_buffers(module: nn.Module, copies: dict[str, Tensor]) -> None:
    """Give the buffers the values that `copy_buffers` has returned."""
    for name, buffer in module.named_buffers():  # a forward pass may have replaced one
        if name in copies and buffer.shape == copies[name].shape:  # not a cache that has grown
            buffer.detach().copy_(copies[name])
