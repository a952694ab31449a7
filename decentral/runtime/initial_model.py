"""The initial model of all nodes: node 0's, as with DistributedDataParallel."""

import torch
from torch import Tensor, nn

from decentral.runtime.drivers.driver import Driver
from decentral.runtime.shards import get_shard


@torch.no_grad()
def broadcast_initial_model(driver: Driver, *modules: nn.Module, patience_s: float = 0.0) -> None:
    """Overwrite all parameters and buffers with those of node 0; all nodes call this together.

    Args:
        modules: copies of one model, with the same shapes and dtypes on all nodes.
        patience_s: extra time to wait for the other nodes, compared with a round.

    Raises:
        LostNeighborError: a node timed out.
    """
    tensors = _list_tensors(modules[0])
    if not tensors:
        return
    packed = torch.cat([tensor.contiguous().reshape(-1).view(torch.uint8) for tensor in tensors])
    driver.broadcast(packed, patience_s)
    parts = packed.split([tensor.nbytes for tensor in tensors])  # type: ignore[no-untyped-call]
    for module in modules:
        for tensor, part in zip(_list_tensors(module), parts, strict=True):
            # A clone, since view(dtype) refuses parts that begin at an unaligned offset.
            tensor.copy_(part.clone().view(tensor.dtype).view(tensor.shape))


def _list_tensors(module: nn.Module) -> list[Tensor]:
    """Return the parameters and buffers, or this rank's parts of them."""
    parts = [get_shard(tensor).detach() for tensor in (*module.parameters(), *module.buffers())]
    return [part for part in parts if part.numel()]
