"""The stages that let the ranks of one node act as one vertex of the graph, in which each rank sends one shard.

A rank's shard has a range of the rows of each parameter. The ranks send each other their gradients of these shards
unchanged, and add them up. Each then averages its sum along the trees with its counterparts, the ranks of the same
index in the other nodes, and sends the mean to the ranks of its node.
"""

from collections.abc import Callable, Sequence
from itertools import accumulate

import torch
from torch import Tensor

from decentral.compression.trees.norms import Matrix
from decentral.topology.trees.hops import Stage


def cut_shard(matrices: Sequence[Matrix], index: int, ranks: int) -> tuple[Matrix, ...]:
    """Return the part of each parameter that the rank of an index within its node sends."""
    return tuple(Matrix(rows * (index + 1) // ranks - rows * index // ranks, columns) for rows, columns in matrices)


def surround_with_node(
    gradient: Tensor,
    matrices: Sequence[Matrix],
    rank: int,
    node_ranks: range,
    list_tree_stages: Callable[[Tensor], list[Stage[Tensor]]],
) -> list[Stage[Tensor]]:
    """Return all stages of a bucket `gradient: (d,)` for one of the ranks of a node.

    Args:
        list_tree_stages: returns the stages that replace the node's sum of this rank's shard by the mean of all ranks.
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

    return [
        Stage(lambda: torch.cat(by_shard, out=ordered), others, [*zip(senders, terms, strict=False)]),
        Stage(add_terms),
        *list_tree_stages(total),
        Stage(lambda: own.copy_(total), [(other, own) for other in senders], others),
        Stage(restore_order),
    ]
