"""The initial model of all nodes: node 0's, as with DistributedDataParallel."""

from hashlib import sha256

import torch
from torch import Tensor, nn

from decentral.runtime import pieces
from decentral.runtime.bitwise_equality import to_bytes
from decentral.runtime.drivers.driver import Driver
from decentral.runtime.shards import get_shard
from decentral.runtime.transport.groups.node_ranks import NodeRanks


@torch.no_grad()
def broadcast_initial_model(driver: Driver, *modules: nn.Module, patience_s: float = 0.0) -> None:
    """Overwrite all parameters and buffers with those of node 0; all nodes call this together.

    What all have already, such as pretrained weights or those of a common seed, is not sent.

    Args:
        modules: copies of one model, with the same shapes and dtypes on all nodes.
        patience_s: extra time to wait for the other nodes, compared with a round.

    Raises:
        LostNeighborError: a node timed out.
    """
    total = sum(tensor.nbytes for tensor in _list_tensors(modules[0]))
    most = pieces.PIECE_BYTES if total > pieces.LARGE_BYTES else total
    tensors = list(zip(*map(_list_tensors, modules), strict=True))
    bundle = list[tuple[Tensor, ...]]()
    if tensors and not driver.is_left_out:
        tensors = _select_different(driver, tensors, patience_s)
    for copies in tensors:
        for rows in zip(*(_split_rows(tensor, most) for tensor in copies), strict=True):
            if sum(each[0].nbytes for each in bundle) + rows[0].nbytes > most:
                _broadcast_bundle(driver, bundle, patience_s)
                bundle = []
            bundle.append(rows)
    _broadcast_bundle(driver, bundle, patience_s)


@torch.no_grad()
def broadcast_within_node(ranks: NodeRanks, module: nn.Module) -> None:
    """Overwrite all parameters and buffers with those of the node's first rank; all its ranks call this together."""
    ranks.agree("the copying of the first model")
    for tensor in _list_tensors(module):
        ranks.broadcast_(tensor)


def _select_different(driver: Driver, tensors: list[tuple[Tensor, ...]], patience_s: float) -> list[tuple[Tensor, ...]]:
    """Select the tuples whose first tensor is not the same on all nodes."""
    own = [_digest(copies[0]) for copies in tensors]
    by_tensor = zip(*driver.gather(dict.fromkeys(driver.hosted_nodes, own), patience_s), strict=True)
    return [copies for copies, digests in zip(tensors, by_tensor, strict=True) if len({*digests}) > 1]


def _digest(tensor: Tensor) -> float:
    """Return 48 bits of the tensor's hash."""
    digest = sha256()
    for rows in _split_rows(tensor, pieces.PIECE_BYTES):
        digest.update(to_bytes(rows).numpy().data)
    return float(int.from_bytes(digest.digest()[:6]))


def _split_rows(tensor: Tensor, most_bytes: int) -> tuple[Tensor, ...]:
    return tensor.chunk(-(-tensor.nbytes // most_bytes)) if tensor.dim() else (tensor,)


def _broadcast_bundle(driver: Driver, bundle: list[tuple[Tensor, ...]], patience_s: float) -> None:
    """Send the first of each tuple in one message, and copy what arrives to all of it."""
    if not bundle:
        return
    packed = torch.cat([copies[0].contiguous().reshape(-1).view(torch.uint8) for copies in bundle])
    driver.broadcast(packed, patience_s)
    for copies, part in zip(bundle, packed.split_with_sizes([copies[0].nbytes for copies in bundle]), strict=True):
        for tensor in copies:
            # A clone, since view(dtype) refuses parts that begin at an unaligned offset.
            tensor.copy_(part.clone().view(tensor.dtype).view(tensor.shape))


def _list_tensors(module: nn.Module) -> list[Tensor]:
    """Return the parameters and buffers, or this rank's parts of them."""
    parts = [get_shard(tensor).detach() for tensor in (*module.parameters(), *module.buffers())]
    return [part for part in parts if part.numel()]
