"""A `TreeState` that is saved and loaded: on some ranks, on other numbers of ranks, and with other buckets."""

import gc
import pickle
from collections.abc import Callable, Sequence
from itertools import product
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import Tensor

from decentral import TreeState, tree_hook
from decentral.compression.trees.memory import TreeMemory
from tests.integrations.tree_hook_ranks import (
    LARGEST_ERRORS,
    Prescribed,
    add_hook,
    assert_mean,
    build_average,
    draw,
    flatten,
    gather,
    list_errors,
    note,
    select_rows,
)

SHAPES = ((30, 40), (30, 40), (40,), (30, 40))
"""Equal sizes let an error go to the wrong parameter unnoticed."""
TINY_BUCKETS = {"bucket_cap_mb": 0.001}
TINY_FIRST_BUCKETS = TINY_BUCKETS | {"find_unused_parameters": True}

Average = Callable[[Sequence[Tensor]], list[Tensor]]


def start(bits: float = 2, ranks_per_node: int = 1, group: Any = None, **options: Any) -> tuple[TreeState, Average]:
    state = TreeState("ring", bits, ranks_per_node=ranks_per_node, process_group=group)
    return state, build_average(draw(SHAPES), state, process_group=group, **options)


def take_steps(average: Average, steps: range, bits: float = 2, group: Any = None) -> Tensor:
    """Assert that each step gives all ranks the mean; return the last."""
    for step in steps:
        given = draw(SHAPES, step)
        found = average(given)
        assert_mean(found, given, LARGEST_ERRORS[bits], group)
    return flatten(found)


def check_ranks_that_load_different_steps_get_one_mean() -> None:
    """The step seeds the signs, so ranks with different steps decoded different gradients."""
    rank = dist.get_rank()
    for bits, ranks_per_node in select_rows([(4, 1), (2, 2), (0.3, 1), (2, 1), (8, 2)], 2):
        with note(bits, ranks_per_node):
            state, average = start(bits, ranks_per_node, **TINY_BUCKETS)
            if rank == 3:
                state.load_state_dict(state.state_dict() | {"step": 256})
            take_steps(average, range(2), bits)
            early = state.state_dict()
            assert ranks_per_node > 1 or early["step"] == 258
            take_steps(average, range(2), bits)
            if rank == 0:
                state.load_state_dict(early)
            take_steps(average, range(1), bits)
            state.load_state_dict(early | {"step": 1000 * rank + 255})
            take_steps(average, range(2), bits)
            assert ranks_per_node > 1 or len(gather([torch.tensor(state.state_dict()["step"])]).unique()) == 1


def check_one_ranks_state_and_that_of_other_nodes_can_be_loaded_by_all() -> None:
    for saved_layout, layout in select_rows([(2, 1), (1, 1), (1, 2), (2, 2)]):
        state, average = start(ranks_per_node=saved_layout)
        take_steps(average, range(2))
        saved = [state.state_dict()]
        dist.broadcast_object_list(saved, 1)
        state, average = start(ranks_per_node=layout)
        state.load_state_dict(saved[0])
        assert bool(list_errors(state)) == (dist.get_rank() == 1)
        take_steps(average, range(2))


def check_saved_errors_belong_to_their_parameters_with_any_buckets() -> None:
    state, average = start()
    take_steps(average, range(2))
    saved = state.state_dict()
    expected = take_steps(average, range(2, 4))
    for options in select_rows([TINY_FIRST_BUCKETS, TINY_BUCKETS, {"static_graph": True}]):
        state, average = start(**options)
        state.load_state_dict(saved)
        assert torch.equal(take_steps(average, range(2, 4)), expected), options

    model = add_hook(Prescribed(draw(SHAPES)), None, **TINY_BUCKETS)
    for _ in range(2):  # DDP rebuilds its buckets before it has the hook
        model(draw(SHAPES)).backward()
    state = TreeState("ring", 2)
    state.load_state_dict(saved)
    model.register_comm_hook(state, tree_hook)
    gc.freeze()  # as scripts do before they fork their loaders
    for step in range(2, 4):
        model.zero_grad()
        model(draw(SHAPES, step)).backward()
    gc.unfreeze()
    assert torch.equal(flatten([parameter.grad for parameter in model.parameters()]), expected)


def check_the_errors_of_release_0_5_are_in_the_order_of_the_first_buckets() -> None:
    for options, order in select_rows([(TINY_FIRST_BUCKETS, (2, 3, 1, 0)), ({}, (0, 1, 2, 3))]):
        state, average = start(**options)
        take_steps(average, range(2))
        errors = [list_errors(state)[number] for number in order]
        expected = take_steps(average, range(2, 4))

        loaded = TreeState("ring", 2)
        loaded.load_state_dict({"step": 2, "errors": errors})
        unpickled = TreeState.__new__(TreeState)
        memory = TreeMemory(2, dict(enumerate(errors)))
        del memory.lead
        settings = {"topology": "ring", "bits": 2, "ranks_per_node": None, "_needs_group": False}
        unpickled.__setstate__(settings | {"_memory": memory})
        for state in (loaded, pickle.loads(pickle.dumps(unpickled))):
            average = build_average(draw(SHAPES), state, **options)
            assert torch.equal(take_steps(average, range(2, 4)), expected), options


def check_a_distributed_checkpoint_fills_a_fresh_state() -> None:
    for bits, is_object in select_rows(product((2, 0.3, 4), (True, False)), 2):
        folder = f"checkpoint-{bits}-{is_object}"
        state, average = start(bits)
        take_steps(average, range(2), bits)
        dcp.save({"hook": state if is_object else state.state_dict()}, checkpoint_id=folder)
        expected = take_steps(average, range(2, 4), bits)
        state, average = start(bits)
        target = {"hook": state if is_object else state.state_dict()}
        dcp.load(target, checkpoint_id=folder)
        if not is_object:
            state.load_state_dict(target["hook"])
        assert torch.equal(take_steps(average, range(2, 4), bits), expected), (bits, is_object)


def check_a_distributed_checkpoint_is_loaded_on_more_and_fewer_ranks_and_in_other_bits() -> None:
    pair = dist.new_group([0, 1])
    is_in_pair = dist.get_rank() < 2
    for saved_bits, bits in select_rows([(2, 2), (0.3, 0.3), (2, 0.3), (0.3, 2), (4, 2), (2, 4)]):
        folder = f"checkpoint-of-{saved_bits}-for-{bits}"
        if is_in_pair:
            state, average = start(saved_bits, group=pair)
            take_steps(average, range(2), saved_bits, pair)
            dcp.save({"hook": state}, checkpoint_id=folder, process_group=pair)
        dist.barrier()
        state, average = start(bits)
        dcp.load({"hook": state}, checkpoint_id=folder)
        assert bool(list_errors(state)) == (is_in_pair and max(bits, saved_bits) < 4)
        take_steps(average, range(2), bits)
        dcp.save({"hook": state}, checkpoint_id=f"{folder}-again")
        if is_in_pair:
            state, average = start(bits, group=pair)
            dcp.load({"hook": state}, checkpoint_id=f"{folder}-again", process_group=pair)
            take_steps(average, range(1), bits, pair)
            assert state.state_dict()["step"] == 5
