"""Buckets that follow from the parameters alone, for a reducer that cannot ask DDP for them."""

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from decentral.compression.trees.matrix import Matrix, flatten_as_in_bucket, view_as_parameter
from decentral.errors import ConfigError
from decentral.runtime.shards import count_parts, get_shard, is_sharded, wrap_shard
from decentral.runtime.trees.runs import cut_into_runs


class GradientBucket:
    """Parameters of one dtype, or this rank's shards of them, whose gradients are averaged as one vector."""

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        self.parameters = parameters
        self.matrices = tuple(Matrix.of_parameter(get_shard(parameter)) for parameter in parameters)

    def join(self) -> Tensor:
        """Return a copy of the gradients, with zeros for missing ones. They are views of it from now on."""
        joined = torch.cat([*map(_flatten_gradient, self.parameters)])
        parts = joined.split_with_sizes([matrix.size for matrix in self.matrices])
        for parameter, part in zip(self.parameters, parts, strict=True):
            parameter.grad = wrap_shard(view_as_parameter(part, get_shard(parameter)), parameter)
        return joined


def _flatten_gradient(parameter: nn.Parameter) -> Tensor:
    shard = get_shard(parameter)
    if parameter.grad is not None and parameter.grad.is_sparse:
        raise ConfigError(
            "found a sparse gradient, which tree-allreduce cannot send with `survive`; build the embedding with "
            "sparse=False"
        )
    return flatten_as_in_bucket(torch.zeros_like(shard) if parameter.grad is None else get_shard(parameter.grad), shard)


def form_buckets(parameters: Sequence[nn.Parameter], bucket_bytes: float) -> list[GradientBucket]:
    """Group parameters from the last to the first, as their gradients usually arrive.

    Shards count with their mean size, so that all ranks of a node have the same buckets, as a collective needs.
    """
    backward = [*reversed(parameters)]
    groups: list[list[int]] = []
    for dtype in dict.fromkeys(parameter.dtype for parameter in backward):
        places = [place for place, parameter in enumerate(backward) if parameter.dtype == dtype]
        sizes = [_count_mean_bytes(backward[place]) for place in places]
        groups += [places[run] for run in cut_into_runs(sizes, bucket_bytes)]
    return [GradientBucket([backward[place] for place in group]) for group in sorted(groups, key=max)]


def _count_mean_bytes(parameter: nn.Parameter) -> int:
    return parameter.numel() * parameter.itemsize // (count_parts(parameter) if is_sharded(parameter) else 1)
