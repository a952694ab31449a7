"""The stages that let the ranks of one node act as one vertex of the graph, in which each rank sends one shard.

A rank's shard has a range of the rows of each parameter. The ranks send each other their gradients of these shards
unchanged, and add them up. Each then averages its sum along the trees with its counterparts, the ranks of the same
index in the other nodes, and sends the mean to the ranks of its node.
"""

from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.compression.trees.matrix import Matrix
from decentral.topology.trees.hops import AllToAll, Stage

_KEPT_BUCKETS = 1024


def cut_shard(matrices: Sequence[Matrix], index: int, ranks: int) -> tuple[Matrix, ...]:
    """Return the part of each parameter that the rank of an index within its node sends."""
    return tuple(Matrix(rows * (index + 1) // ranks - rows * index // ranks, columns) for rows, columns in matrices)


def cut_rows(values: Tensor, matrix: Matrix, index: int, ranks: int) -> Tensor:
    """Return the elements of a parameter's `values: (size,)` that are in the shard of an index."""
    rows, columns = matrix
    return values[rows * index // ranks * columns : rows * (index + 1) // ranks * columns]


def surround_with_node(
    gradient: Tensor, matrices: tuple[Matrix, ...], rank: int, node_ranks: range, group_size: int | None = None
) -> tuple[list[Stage[Tensor]], Tensor, list[Stage[Tensor]]]:
    """Return the stages of a bucket `gradient: (d,)` before and after the trees, for one of the ranks of a node.

    Between them is the vector that gets the node's sum of this rank's shard, which the trees must replace by the mean.

    Args:
        group_size: if the stages are to be collectives, the ranks of all nodes.
    """
    order = _order_shards(matrices, node_ranks.index(rank), len(node_ranks))
    in_bucket = gradient.split_with_sizes(order.sizes_in_bucket)
    by_shard = [in_bucket[place] for place in order.places]
    ordered = torch.empty_like(gradient)  # the gradient shard by shard, and later the mean
    *shards, own = ordered.split_with_sizes(order.shard_sizes)
    terms = own.new_empty((len(shards), len(own)))
    total = torch.empty_like(own, dtype=torch.float32)

    def add_terms() -> None:
        torch.sum(terms, 0, dtype=torch.float32, out=total).add_(own)

    def restore_order() -> None:
        torch._foreach_copy_(by_shard, ordered.split_with_sizes(order.part_sizes))

    scatter = Stage[Tensor](lambda: torch.cat(by_shard, out=ordered))
    other_ranks = [other for other in node_ranks if other != rank]
    if group_size is None:
        others = [(other, shard) for other, shard in zip(other_ranks, shards, strict=True) if len(shard)]
        senders = other_ranks if len(own) else []
        scatter = scatter._replace(sends=others, receives=[*zip(senders, terms, strict=False)])
        gather = Stage(lambda: own.copy_(total), [(other, own) for other in senders], others)
    else:
        sent_sizes = [0] * group_size
        received_sizes = [0] * group_size
        for other, size in zip(other_ranks, order.shard_sizes, strict=False):
            sent_sizes[other] = size
            received_sizes[other] = len(own)
        exchange = AllToAll(ordered[: len(ordered) - len(own)], sent_sizes, terms.view(-1), received_sizes)
        scatter = scatter._replace(all_to_all=exchange)
        gather = Stage(lambda: terms.copy_(own.copy_(total)), all_to_all=exchange.reverse())
    return [scatter, Stage(add_terms)], total, [gather, Stage(restore_order)]


class _Order(NamedTuple):
    """The parts of a bucket, one for each parameter and shard, in the order of the shards. A rank's own is the last."""

    sizes_in_bucket: list[int]
    places: list[int]  # among the parts in the bucket
    part_sizes: list[int]
    shard_sizes: list[int]


@lru_cache(maxsize=_KEPT_BUCKETS)
def _order_shards(matrices: tuple[Matrix, ...], own: int, ranks: int) -> _Order:
    sizes = [[matrix.size for matrix in cut_shard(matrices, index, ranks)] for index in range(ranks)]
    in_bucket = [size for of_parameter in zip(*sizes, strict=True) for size in of_parameter]
    indices = [*range(own), *range(own + 1, ranks), own]
    places = [place for index in indices for place in range(index, len(in_bucket), ranks)]
    return _Order(in_bucket, places, [in_bucket[place] for place in places], [sum(sizes[index]) for index in indices])
