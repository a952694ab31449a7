"""Distributed tensors, whose parts are on several ranks, as FSDP2 makes them of a model's parameters."""

from math import prod
from typing import Any

from torch import Tensor, nn


def is_sharded(tensor: Tensor) -> bool:
    """Return True for a DTensor."""
    return hasattr(tensor, "device_mesh")


def get_shard(tensor: Any) -> Tensor:
    """Return this rank's part of a distributed tensor, in the same memory, and any other tensor as it is."""
    return tensor.detach().to_local() if is_sharded(tensor) else tensor  # type: ignore[no-any-return]


def count_parts(tensor: Any) -> int:
    """Return into how many parts a distributed tensor is divided, not counting copies."""
    sizes = zip(tensor.device_mesh.shape, tensor.placements, strict=True)
    return prod(size for size, placement in sizes if not placement.is_replicate())


def list_copies(tensor: Any) -> tuple[int, ...]:
    """Return the ranks of the job that have the same part of a distributed tensor as this one, which is among them."""
    mesh = tensor.device_mesh
    places = zip(mesh.get_coordinate(), tensor.placements, strict=True)
    ranks = mesh.mesh[tuple(slice(None) if placement.is_replicate() else place for place, placement in places)]
    return tuple(sorted(ranks.flatten().tolist()))


def wrap_shard(shard: Tensor, like: Any) -> Tensor:
    """Return a tensor distributed as `like`, whose part on this rank is `shard`; for ordinary tensors, `shard`."""
    if not is_sharded(like):
        return shard
    from torch.distributed.tensor import DTensor

    return DTensor.from_local(shard, like.device_mesh, like.placements, shape=like.shape, stride=like.stride())


def distribute_like(whole: Any, like: Any) -> Any:
    """Return this rank's part of a tensor with the shape of a distributed one, without messages; else the argument."""
    if not is_sharded(like) or not isinstance(whole, Tensor) or is_sharded(whole) or whole.shape != like.shape:
        return whole
    from torch.distributed.tensor import distribute_tensor

    return distribute_tensor(whole.detach(), like.device_mesh, like.placements, src_data_rank=None)


def reshard(model: nn.Module) -> None:
    """Make a model have its shards as parameters: after an evaluation, FSDP keeps the whole ones of some layers."""
    for module in model.modules():
        if hasattr(module, "reshard"):
            module.reshard()  # type: ignore[operator]
