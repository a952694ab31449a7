"""Runs the stages of several nodes in one thread."""

from collections import defaultdict, deque
from collections.abc import Sequence

from torch import Tensor

from decentral.topology.trees.hops import Stage


def run_stages(by_node: Sequence[Sequence[Stage[Tensor]]]) -> None:
    links: dict[tuple[int, int], deque[Tensor]] = defaultdict(deque)
    for stages in zip(*by_node, strict=True):
        for node, stage in enumerate(stages):
            stage.compute()
            for receiver, message in stage.sends:
                links[node, receiver].append(message.clone())
        for node, stage in enumerate(stages):
            for sender, target in stage.receives:
                target.copy_(links[sender, node].popleft())
