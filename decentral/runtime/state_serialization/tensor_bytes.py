"""Writes named tensors and a JSON document as the bytes of a safetensors file, and reads them back.

Processes send each other such bytes: the state for a node that rejoins, parts of an optimizer, or a program's
result. Checkpoints write their files themselves, and use only `unshare_memory`.
"""

import json
from collections.abc import Mapping
from typing import Any

from safetensors.torch import load, save
from torch import Tensor


def unshare_memory(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Clone tensors that share memory with an earlier one, because safetensors refuses to save shared memory."""
    seen: set[int] = set()
    unshared = {}
    for name, tensor in tensors.items():
        address = tensor.untyped_storage().data_ptr()
        unshared[name] = tensor.clone() if address in seen else tensor
        seen.add(address)
    return unshared


def write_bytes(document: object, tensors: Mapping[str, Tensor]) -> bytes:
    """Return tensors as safetensors, with a JSON document in their header."""
    on_cpu = {name: tensor.cpu() for name, tensor in tensors.items()}
    return save(unshare_memory(on_cpu), {"document": json.dumps(document)})


def read_bytes(content: bytes) -> tuple[Any, dict[str, Tensor]]:
    """Return the document and the tensors, which are on the CPU, from bytes that `write_bytes` has made."""
    header_size = int.from_bytes(content[:8], "little")  # safetensors begins with the size of its JSON header
    header = json.loads(content[8 : 8 + header_size])
    return json.loads(header["__metadata__"]["document"]), load(content)
