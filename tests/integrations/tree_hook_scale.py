"""What `tree_hook` does for large jobs: collectives on the complete graph, and no memory beyond that of a bucket."""

from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import Tensor

from decentral import TreeState
from decentral.compression.trees.bucket import BucketProgram
from decentral.runtime.trees.group_lanes import BatchLanes
from tests.integrations.tree_hook_ranks import build_average, draw, flatten, note, select_rows

SHAPES = ((70, 90), (1500,), (1, 1), (0,), (5,), (33, 257), (40, 40))


@contextmanager
def use_batch_lanes() -> Iterator[Counter[str]]:
    """Let states that connect use gloo as they would NCCL; yield the counts of their operations."""
    counts = Counter[str]()

    def count(name: str) -> Any:
        call = getattr(dist, name)
        return lambda *arguments: counts.update([name]) or call(*arguments)

    def open_lanes(group: Any, _: object, device: torch.device, __: int) -> BatchLanes:
        return BatchLanes(group, device)

    with ExitStack() as stack:
        stack.enter_context(patch("decentral.integrations.tree_hook.open_group_lanes", open_lanes))
        for name in ("all_reduce", "all_to_all_single", "batch_isend_irecv"):
            stack.enter_context(patch.object(dist, name, count(name)))
        yield counts


def draw_masked(step: int) -> list[Tensor]:
    """Return gradients, of which the last has scattered zeros in its first half, and so in one shard of two."""
    *others, last = draw(SHAPES, step)
    last[:20].view(-1)[::3] = 0
    if step:  # the union must have the bits of each single rank
        last[0, 3 * dist.get_rank()] = 1
    return [*others, last]


def check_collectives_give_the_bits_of_sends() -> None:
    rows = [(4, 1, 25), (2, 2, 1e-6), (0.5, 1, 1e-6), (0.5, 2, 25), (1, 1, 1e-6), (32, 2, 25)]
    for bits, ranks_per_node, bucket_mb in select_rows(rows, 3):
        averages = [
            build_average(draw(SHAPES), TreeState(bits=bits, ranks_per_node=ranks_per_node), bucket_cap_mb=bucket_mb)
            for _ in range(2)
        ]
        for step in range(3):
            expected = flatten(averages[0](draw_masked(step)))
            with note(bits, ranks_per_node, step), use_batch_lanes() as counts:
                assert torch.equal(flatten(averages[1](draw_masked(step))), expected)
                assert counts["all_to_all_single"]


def check_only_the_complete_graph_has_collectives() -> None:
    rows = [
        ("complete", 4, 1, {"all_reduce": 1, "all_to_all_single": 2}),
        ("complete", 0.5, 1, {"all_to_all_single": 4}),
        ("complete", 4, 2, {"all_to_all_single": 6}),
        ("star", 4, 1, {"batch_isend_irecv": 4}),
    ]
    for graph, bits, ranks_per_node, expected in rows:
        with use_batch_lanes() as counts:
            average = build_average(draw(SHAPES), TreeState(graph, bits, ranks_per_node=ranks_per_node))
            average(draw(SHAPES))
            counts.clear()
            average(draw(SHAPES))
        assert counts == expected, (graph, bits, ranks_per_node, counts)


def check_the_first_step_has_no_larger_messages_than_the_others() -> None:
    """DDP's first bucket is the whole model, and with `static_graph` the second is too."""
    given = draw([(64, 64)] * 8)
    for options in select_rows(({}, {"static_graph": True})):
        average = build_average(given, TreeState(), bucket_cap_mb=2 * given[0].nbytes / 2**20, **options)
        for step in range(3):
            with patch.object(BucketProgram, "allocate", autospec=True, side_effect=BucketProgram.allocate) as allocate:
                average(given)
            assert [len(call.args[1]) for call in allocate.call_args_list] == [2 * 64 * 64] * 4, (options, step)
