"""Work with distributed tensors (`DTensor`), whose parts are on several ranks, such as the parameters under FSDP2."""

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
    """Return the ranks of the job that hold the same part of a distributed tensor as this rank, including this rank."""
    return _cut_mesh(tensor, along_copies=True)


def list_parts(tensor: Any) -> tuple[int, ...]:
    """Return the ranks of the job that hold one whole distributed tensor together with this rank."""
    return _cut_mesh(tensor, along_copies=False)


def _cut_mesh(tensor: Any, *, along_copies: bool) -> tuple[int, ...]:
    """Return all ranks along the dimensions that replicate, or along the others, at this rank's place in the rest."""
    mesh = tensor.device_mesh
    places = zip(mesh.get_coordinate(), tensor.placements, strict=True)
    index = tuple(slice(None) if placement.is_replicate() == along_copies else place for place, placement in places)
    return tuple(sorted(mesh.mesh[index].flatten().tolist()))


def wrap_shard(shard: Tensor, like: Any) -> Tensor:
    """Return a tensor distributed as `like`, whose part on this rank is `shard`; for ordinary tensors, `shard`."""
    if not is_sharded(like):
        return shard
    from torch.distributed.tensor import DTensor

    return DTensor.from_local(shard, like.device_mesh, like.placements, shape=like.shape, stride=like.stride())


def distribute_like(whole: Any, like: Any) -> Any:
    """Return `whole` as a tensor that is distributed as `like`. Each rank cuts out its own part; nothing is sent.

    `whole` is returned unchanged unless `like` is distributed and `whole` is an ordinary tensor of the same shape.
    """
    if not is_sharded(like) or not isinstance(whole, Tensor) or is_sharded(whole) or whole.shape != like.shape:
        return whole
    from torch.distributed.tensor import distribute_tensor

    return distribute_tensor(whole.detach(), like.device_mesh, like.placements, src_data_rank=None)


def reshard(model: nn.Module) -> None:
    """Make a model's parameters its shards again. After an evaluation, FSDP keeps some layers' parameters whole."""
    for module in model.modules():
        if hasattr(module, "reshard"):
            module.reshard()  # type: ignore[operator]
