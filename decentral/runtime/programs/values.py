"""Values that nodes send: a tensor, or lists, tuples and dicts of them."""

from collections.abc import Iterable
from functools import cached_property, lru_cache, reduce
from itertools import accumulate
from typing import Generic, TypeVar, cast
from zlib import crc32

import torch
from torch import Tensor
from torch.utils._pytree import keystr, tree_flatten_with_path, tree_unflatten

from decentral.errors import ConfigError
from decentral.interface.peer import Block

V = TypeVar("V")
LABEL_BYTES = 192


class Parts(Generic[V]):
    """The tensors of a value, and how to put others in their places; a ConfigError if it has anything else."""

    def __init__(self, value: V) -> None:
        leaves, self._tree = tree_flatten_with_path(value)
        for path, leaf in leaves or [((), value)]:
            if not isinstance(leaf, Tensor) or leaf.layout != torch.strided:
                found = type(leaf).__name__ + (f" at {keystr(path)}" if path else "")
                raise ConfigError(f"found a {found}; required: a dense tensor, or lists, tuples and dicts of them")
        self.tensors: dict[str, Tensor] = {keystr(path): leaf.detach() for path, leaf in leaves}  # such as `['w'][0]`
        self.device: torch.device = leaves[0][1].device

    def rebuild(self, tensors: Iterable[Tensor]) -> V:
        """Return a value like this one, with other tensors."""
        return cast(V, tree_unflatten(tensors, self._tree))

    @cached_property
    def layout(self) -> tuple[Block, ...]:
        """The place of each tensor in the flat vector."""
        starts = accumulate((tensor.numel() for tensor in self.tensors.values()), initial=0)
        return tuple(Block(place, tuple(tensor.shape), next(starts)) for place, tensor in self.tensors.items())

    def flatten(self, least: torch.dtype | None = None) -> Tensor:
        """Return all numbers as a new vector `(d,)` of their widest dtype, or of `least`; they must be floats."""
        for place, tensor in self.tensors.items():
            if not tensor.is_floating_point():
                found = f"a tensor of {tensor.dtype}" + (place and f" at {place}")
                raise ConfigError(f"found {found}; means and compression need floats: convert it, or leave it out")
        dtypes = [tensor.dtype for tensor in self.tensors.values()]
        dtype = reduce(torch.promote_types, dtypes, least or dtypes[0])
        return torch.cat([tensor.reshape(-1).to(self.device, dtype) for tensor in self.tensors.values()])

    def unflatten(self, vector: Tensor) -> V:
        """Return a value like this one, with the numbers of `vector: (d,)`."""
        pairs = zip(self.layout, self.tensors.values(), strict=True)
        return self.rebuild(block.of(vector).to(tensor.device, tensor.dtype) for block, tensor in pairs)

    @cached_property
    def description(self) -> str:
        """Dtypes and shapes, such as `float32 (3,)`."""
        kinds = [f"{place} {str(t.dtype)[6:]} {tuple(t.shape)}".strip() for place, t in self.tensors.items()]
        numbers = sum(tensor.numel() for tensor in self.tensors.values())
        return kinds[0] if len(kinds) == 1 else f"{len(kinds)} tensors with {numbers} numbers: {', '.join(kinds)}"


@lru_cache(maxsize=1 << 10)
def write_label(call: str, device: torch.device) -> Tensor:
    """Return `(LABEL_BYTES,)` uint8: a checksum of the description of a call, and as much of it as fits."""
    text = call.encode()
    room = LABEL_BYTES - 4
    shown = text.ljust(room) if len(text) <= room else text[: room - 3] + b"..."
    return torch.frombuffer(bytearray(crc32(text).to_bytes(4, "little") + shown), dtype=torch.uint8).to(device)
