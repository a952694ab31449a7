"""The stages that let the ranks of one node act as one vertex of the graph, in which each rank sends one shard.

A rank's shard has a range of the rows of each parameter. The ranks send each other their gradients of these shards
unchanged, and add them up. Each then averages its sum along the trees with its counterparts, the ranks of the same
index in the other nodes, and sends the mean to the ranks of its node.
"""

from collections.abc import Sequence
from itertools import accumulate

import torch
from torch import Tensor

from decentral.compression.trees.matrix import Matrix
from decentral.topology.trees.hops import Stage


def cut_shard(matrices: Sequence[Matrix], index: int, ranks: int) -> tuple[Matrix, ...]:
    """Return the part of each parameter that the rank of an index within its node sends."""
    return tuple(Matrix(rows * (index + 1) // ranks - rows * index // ranks, columns) for rows, columns in matrices)


def cut_rows(values: Tensor, matrix: Matrix, index: int, ranks: int) -> Tensor:
    """Return the elements of a parameter's `values: (size,)` that are in the shard of an index."""
    rows, columns = matrix
    return values[rows * index // ranks * columns : rows * (index + 1) // ranks * columns]


def surround_with_node(
    gradient: Tensor, matrices: Sequence[Matrix], rank: int, node_ranks: range
) -> tuple[list[Stage[Tensor]], Tensor, list[Stage[Tensor]]]:
    """Return the stages of a bucket `gradient: (d,)` before and after the trees, for one of the ranks of a node.

    Between them is the vector that gets the node's sum of this rank's shard, which the trees must replace by the mean.
    """
    shards = [cut_shard(matrices, index, len(node_ranks)) for index in range(len(node_ranks))]
    sizes = [[matrix.size for matrix in shard] for shard in shards]
    in_bucket = gradient.split([size for of_parameter in zip(*sizes, strict=True) for size in of_parameter])  # type: ignore[no-untyped-call]
    by_shard = [part for index in range(len(node_ranks)) for part in in_bucket[index :: len(node_ranks)]]
    ordered = torch.empty_like(gradient)  # the gradient shard by shard, and later the mean
    bounds = [*accumulate(map(sum, sizes), initial=0)]
    views = {other: ordered[bounds[index] : bounds[index + 1]] for index, other in enumerate(node_ranks)}
    own = views.pop(rank)
    terms = own.new_empty((len(views), len(own)))
    total = torch.empty_like(own, dtype=torch.float32)
    others = [(other, view) for other, view in views.items() if len(view)]
    senders = [*views] if len(own) else []

    def add_terms() -> None:
        torch.sum(terms, 0, dtype=torch.float32, out=total).add_(own)

    def restore_order() -> None:
        torch._foreach_copy_(by_shard, ordered.split([size for of_shard in sizes for size in of_shard]))  # type: ignore[no-untyped-call]

    before = [
        Stage(lambda: torch.cat(by_shard, out=ordered), others, [*zip(senders, terms, strict=False)]),
        Stage(add_terms),
    ]
    after = [Stage(lambda: own.copy_(total), [(other, own) for other in senders], others), Stage(restore_order)]
    return before, total, after
