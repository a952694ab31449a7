"""Takes apart the values that programs send, and writes the labels that are sent ahead of them.

A program is an `async` function that gossips tensors without a model, by the calls in `peer.py`. A value is a tensor,
or nested lists, tuples and dicts of tensors. A label has a fixed size, and describes one call, such as `mix`, with its
shapes. A receiver compares it with the label of its own call, and so finds out if a neighbor makes another one.
"""

from collections.abc import Iterable
from functools import cached_property, lru_cache, reduce
from itertools import accumulate
from typing import Generic, TypeVar, cast
from zlib import crc32

import torch
from torch import Tensor

from decentral.errors import ConfigError
from decentral.interface.peer import Block
from decentral.patches.torch_names import keystr, tree_flatten_with_path, tree_unflatten

V = TypeVar("V")
LABEL_BYTES = 192
"""Size of the label that describes a call to the neighbors."""
CHECKSUM_BYTES = 4
"""Size of the checksum with which a label begins."""


class Parts(Generic[V]):
    """A value taken apart into its tensors, from which values of the same structure can be built.

    Attributes:
        tensors: by their place in the value, such as `['w'][0]`.
        device: of the first tensor.

    Raises:
        ConfigError: the value is empty, or contains anything but dense tensors.
    """

    def __init__(self, value: V) -> None:
        leaves, self._tree = tree_flatten_with_path(value)
        for path, leaf in leaves or [((), value)]:
            if not isinstance(leaf, Tensor) or leaf.layout != torch.strided:
                found = type(leaf).__name__ + (f" at {keystr(path)}" if path else "")
                raise ConfigError(f"found a {found}; required: a dense tensor, or lists, tuples and dicts of them")
        self.tensors: dict[str, Tensor] = {keystr(path): leaf.detach() for path, leaf in leaves}
        self.device: torch.device = leaves[0][1].device

    def rebuild(self, tensors: Iterable[Tensor]) -> V:
        """Return a value of this structure, with `tensors` in the places of its own."""
        return cast(V, tree_unflatten(tensors, self._tree))

    @cached_property
    def layout(self) -> tuple[Block, ...]:
        """The place of each tensor in the flat vector."""
        starts = accumulate((tensor.numel() for tensor in self.tensors.values()), initial=0)
        return tuple(Block(place, tuple(tensor.shape), next(starts)) for place, tensor in self.tensors.items())

    def flatten(self, least: torch.dtype | None = None) -> Tensor:
        """Return all numbers as a new vector `(d,)`, of the widest dtype among the tensors and `least`.

        Raises:
            ConfigError: a tensor is not floating point.
        """
        for place, tensor in self.tensors.items():
            if not tensor.is_floating_point():
                found = f"a tensor of {tensor.dtype}" + (f" at {place}" if place else "")
                raise ConfigError(
                    f"found {found}; averaging and compression need floating-point tensors: convert it, or omit it"
                )
        dtypes = [tensor.dtype for tensor in self.tensors.values()]
        dtype = reduce(torch.promote_types, dtypes, least or dtypes[0])
        return torch.cat([tensor.reshape(-1).to(self.device, dtype) for tensor in self.tensors.values()])

    def unflatten(self, vector: Tensor) -> V:
        """Return a value of this structure, these dtypes and these devices, with the numbers of `vector: (d,)`."""
        pairs = zip(self.layout, self.tensors.values(), strict=True)
        return self.rebuild(block.of(vector).to(tensor.device, tensor.dtype) for block, tensor in pairs)

    @cached_property
    def description(self) -> str:
        """The dtypes and shapes of the tensors as text, such as `float32 (3,)`."""
        kinds = []
        for place, tensor in self.tensors.items():
            dtype = str(tensor.dtype).removeprefix("torch.")
            kinds.append(f"{place} {dtype} {tuple(tensor.shape)}".strip())
        numbers = sum(tensor.numel() for tensor in self.tensors.values())
        return kinds[0] if len(kinds) == 1 else f"{len(kinds)} tensors with {numbers} elements: {', '.join(kinds)}"


@lru_cache(maxsize=1 << 10)
def write_label(call: str, device: torch.device) -> Tensor:
    """Return a call's label, `(LABEL_BYTES,)` uint8: a checksum of its description, then as much text as fits.

    The checksum tells apart calls whose texts differ only behind the cut. The tensor is cached, so do not change it.
    """
    text = call.encode()
    room = LABEL_BYTES - CHECKSUM_BYTES
    shown = text.ljust(room) if len(text) <= room else text[: room - 3] + b"..."
    checksum = crc32(text).to_bytes(CHECKSUM_BYTES, "little")
    return torch.frombuffer(bytearray(checksum + shown), dtype=torch.uint8).to(device)


def read_label(label: Tensor) -> str:
    """Return the description of a call from its label, for an error message."""
    return bytes(label[CHECKSUM_BYTES:].tolist()).decode(errors="replace").rstrip()
