"""Copies payloads between a node's GPU and frames in host memory, from which TCP, shared memory and MPI send."""

from typing import Any

import torch
from torch import Tensor

from decentral.interface.peer import Payload
from decentral.runtime.transport.gpu.devices import clear_error


class PinnedMemory:
    """Page-locks the frames through which a node's payloads pass between its GPU and its links.

    A GPU reads and writes page-locked host memory directly, at the full rate of its bus. Frames are reused, so each is
    locked once.

    Args:
        cuda: CUDA runtime, as torch.cuda.cudart() returns it; loaded when first needed by default.
    """

    def __init__(self, cuda: Any = None) -> None:
        self._cuda = cuda
        self._seen: dict[int, bool] = {}  # by a frame's address: whether this object has locked it, and must unlock it

    def pin(self, frame: Tensor, payload: Payload) -> None:
        """Lock a host frame if a payload on a GPU will be copied into or out of it."""
        gpu = next((tensor.device for tensor in payload if tensor.device.type == "cuda"), None)
        if frame.device.type != "cpu" or gpu is None:
            return
        address = frame.data_ptr()
        if address not in self._seen:
            if frame.is_pinned():
                self._seen[address] = False  # torch has locked it, and will unlock it
                return
            self._cuda = self._cuda or torch.cuda.cudart()  # type: ignore[no-untyped-call]
            # Memory that cannot be locked (system limit, or locked already) is used all the same: copies are slower.
            self._seen[address] = int(self._cuda.cudaHostRegister(address, frame.numel(), 0)) == 0
            if not self._seen[address]:
                clear_error(gpu)

    @staticmethod
    def move_to_devices(received: Payload, like: Payload) -> Payload:
        """Return a received payload on the devices of `like`; tensors that are there already are not copied."""
        return tuple(tensor.to(example.device) for tensor, example in zip(received, like, strict=True))

    def close(self) -> None:
        """Unlock all frames; called before their memory is freed."""
        for address, locked in self._seen.items():
            if locked:
                self._cuda.cudaHostUnregister(address)
        self._seen.clear()
