"""Chooses the codec of the tree all-reduce for a device, and imports its compiler only then."""

import torch
from torch import Tensor

from decentral.compression.trees.codec import Codec, TorchCodec
from decentral.primitives.dispatch import can_run_kernels, runs_on_kernels


def choose_codec(device: torch.device) -> type[Codec]:
    """Return the fastest codec for operands on a device. That for main memory takes only float32 gradients."""
    if device.type == "cpu":
        from decentral.compression.fusion.tree_codec import CompiledCodec

        return CompiledCodec
    if device.type == "cuda" and can_run_kernels(device):
        from decentral.compression.kernels.tree_codec import TritonCodec

        return TritonCodec
    return TorchCodec


def prepare_codec(bits: int, like: Tensor) -> None:
    """Compile the kernels for gradients with the dtype and the GPU of `like`, if it is on one, before a step waits."""
    if runs_on_kernels(like):
        from decentral.compression.kernels.tree_codec import compile_codec

        compile_codec(bits, like.dtype, like.device)
