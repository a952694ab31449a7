"""One gossip step of many simulated nodes at once, on the stack of their vectors.

For a small model, the Python around a node's messages takes far longer than their arithmetic, and on a GPU each
operation is a launch. Here the number of operations depends only on the nodes' degrees. Each number is computed by the
operations of `weighted_sum`, in their order, so the result has the bits of a real run.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.interface.peer import Mix, order_terms
from decentral.primitives.weighted_sum import DTYPES, once_warm, sum_into_rows, sum_weights
from decentral.runtime.drivers.stacks import stack_rows, write_rows
from decentral.topology.mixing import Row

MAX_STACK_BYTES = 1 << 28
"""Largest stack of all nodes' vectors; mixing needs up to four times as much memory."""
MAX_PLANS = 64
"""Number of turns of a schedule whose indices and weights are kept."""


class _Group(NamedTuple):
    """The m nodes whose sums have k terms."""

    nodes: list[int]
    terms: Tensor  # (m, k); this and `weights` are arguments of `sum_into_rows`
    weights: Tensor  # (m, k)


class JointMixing:
    """Answers the `Mix` effects of nodes that exchange only among themselves."""

    def __init__(self) -> None:
        # By the vectors' dtype and the rows' identities. An entry holds its rows, so that no other gets their identity.
        self._plans: dict[tuple[object, ...], tuple[list[Row], list[_Group] | None]] = {}
        self._sums: Tensor | None = None  # (n, d), reused

    def mix_(self, effects: Mapping[int, Mix]) -> bool:
        """Mix the vectors of all nodes in place; return False and change nothing if each needs its own exchange."""
        vectors = [effect.x for effect in effects.values()]
        if not _can_stack(vectors):
            return False
        rows = [effect.row for effect in effects.values()]
        key = (vectors[0].dtype, vectors[0].device, *effects, *map(id, rows))
        if key not in self._plans:
            if len(self._plans) == MAX_PLANS:
                self._plans.clear()
            self._plans[key] = rows, _build_groups(dict(zip(effects, rows, strict=True)), vectors[0])
        groups = self._plans[key][1]
        if groups is None:
            return False
        stack = stack_rows(vectors)
        if self._sums is None or (self._sums.shape, self._sums.dtype) != (stack.shape, stack.dtype):
            self._sums = stack.new_empty(stack.shape)
        sums = self._sums.split_with_sizes([len(group.nodes) for group in groups])
        for group, out in zip(groups, sums, strict=True):
            once_warm(sum_into_rows)(out, group.weights, group.terms, stack)
        write_rows(self._sums, [effects[node].x for group in groups for node in group.nodes])
        return True


def _can_stack(vectors: Sequence[Tensor]) -> bool:
    first = vectors[0]
    shape = first.shape
    dtype = first.dtype
    if first.is_meta or first.ndim != 1 or dtype not in DTYPES or first.nbytes * len(vectors) > MAX_STACK_BYTES:
        return False
    return all(vector.dtype is dtype and vector.shape == shape for vector in vectors)


def _build_groups(rows: Mapping[int, Row], like: Tensor) -> list[_Group] | None:
    """Group the nodes by their numbers of terms; return None unless each message has both ends among the rows."""
    sent = {(node, receiver) for node, row in rows.items() for receiver in row.to}
    if sent != {(sender, node) for node, row in rows.items() for sender in row.sources}:
        return None
    positions = {node: position for position, node in enumerate(rows)}
    by_length: dict[int, list[int]] = {}
    for node, row in rows.items():
        by_length.setdefault(len(row.weights), []).append(node)
    groups = []
    for nodes in by_length.values():
        ordered = [order_terms(*rows[node].weights.items()) for node in nodes]
        terms = torch.tensor([[positions[j] for j in senders] for senders, _ in ordered], device=like.device)
        weights = like.new_tensor([[sum_weights(factors), *factors[1:]] for _, factors in ordered])
        groups.append(_Group(nodes, terms, weights))
    return groups
