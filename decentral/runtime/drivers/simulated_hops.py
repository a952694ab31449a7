"""Carries the messages of a stage of the tree all-reduce between the nodes of one process."""

from collections import defaultdict, deque
from collections.abc import Sequence
from itertools import compress

import torch
from torch import Tensor

from decentral.topology.trees.hops import AllToAll, Stage


def run_stage(stages: Sequence[Stage[Tensor]]) -> None:
    """Run one stage of all nodes, which are given in the order of their numbers."""
    in_flight: dict[tuple[int, int], deque[Tensor]] = defaultdict(deque)
    for node, stage in enumerate(stages):
        stage.compute()
        for receiver, message in stage.sends:
            in_flight[node, receiver].append(message)
    for node, stage in enumerate(stages):
        for sender, message in stage.receives:
            message.copy_(in_flight[sender, node].popleft())
    if vectors := [stage.maximum for stage in stages if stage.maximum is not None]:
        maximum = torch.stack(vectors).amax(0)
        for vector in vectors:
            vector.copy_(maximum)
    _exchange_parts([stage.all_to_all for stage in stages if stage.all_to_all is not None])


def _exchange_parts(collectives: Sequence[AllToAll[Tensor]]) -> None:
    """Empty parts cost no call of torch: a small model has blocks for few of many nodes."""
    inboxes: list[list[Tensor]] = [[] for _ in collectives]
    for sent, sizes, _, _ in collectives:
        for inbox, part in zip(compress(inboxes, sizes), sent.split_with_sizes([*filter(None, sizes)]), strict=True):
            inbox.append(part)
    for collective, inbox in zip(collectives, inboxes, strict=True):
        if inbox:
            torch.cat(inbox, out=collective.received)
