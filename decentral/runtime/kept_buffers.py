"""Save and restore a module's buffers, so that an extra forward pass does not count in its running statistics."""

from torch import Tensor, nn


def copy_buffers(module: nn.Module) -> dict[str, Tensor]:
    """Return a copy of each buffer by name."""
    return {name: buffer.clone() for name, buffer in module.named_buffers()}


def restore_buffers(module: nn.Module, copies: dict[str, Tensor]) -> None:
    """Give the buffers the values that `copy_buffers` has returned."""
    for name, buffer in module.named_buffers():  # listed anew, since a forward pass may have replaced a buffer
        if name in copies and buffer.shape == copies[name].shape:  # a cache that has grown is left as it is
            buffer.detach().copy_(copies[name])
