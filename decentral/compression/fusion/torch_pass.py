"""Performs the operations of a pass one by one, by torch: on any device, in any dtype and with any code."""

from collections import defaultdict

import torch
from torch import Tensor

from decentral.compression.fusion.outline import Operands, Outline
from decentral.compression.stream_code_table import CODES


@torch.no_grad()
def run_by_torch(outline: Outline, operands: Operands, like: Tensor) -> float:
    """Run a pass, and return its measured norm, or 0. Only that measurement makes the host wait for a GPU."""
    vectors = defaultdict(lambda: torch.zeros_like(like), enumerate(operands.vectors))
    norm = 0.0
    for (name, places, bits), part, factor in zip(outline.operations, outline.messages, operands.factors, strict=True):
        first, *others = (vectors[place] for place in places)
        messages = operands.messages[part]
        match name:
            case "zero_":
                first.zero_()
            case "copy_" | "scale":
                torch.mul(others[0], factor, out=first)
            case "add_":
                first.add_(others[0], alpha=factor)
            case "encode":
                CODES[bits].encode(first, messages[0], *others)
            case "add_decoded_":
                for message in messages:
                    CODES[bits].add_(first, message, factor)
            case "add_differences_":
                for subtracted in messages[1:]:
                    CODES[bits].add_difference_(first, messages[0], subtracted, factor)
            case _:
                assert name == "measure_norm"
                norm = float(torch.linalg.vector_norm(first))
    return norm
