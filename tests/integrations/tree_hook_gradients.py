"""Gradients that a script masks or accumulates, with `tree_hook` and under DDP alone."""

from collections.abc import Callable
from contextlib import nullcontext
from itertools import product
from math import inf
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from decentral import TreeState
from tests.integrations.tree_hook_ranks import (
    LARGEST_ERRORS,
    Prescribed,
    add_hook,
    assert_mean,
    assert_same_on_ranks,
    draw,
    flatten,
    gather,
    measure_error,
    note,
    select_rows,
)
from tests.integrations.tree_hook_settings import count_sent_bytes

SHAPE = (37, 50)
SHAPES = (SHAPE, (70,), (8, 6, 3, 3))
SETTINGS = ((2, 2), (4, 1), (2, 1), (1, 1), (0.3, 2), (0.3, 1), (8, 2))
"""Bits, and ranks of a node."""


def draw_mask(seed: int) -> Tensor:
    return torch.rand(SHAPE, generator=torch.Generator().manual_seed(seed)) < 0.3


def build_layer(bits: float, ranks_per_node: int, weights: Tensor) -> tuple[nn.Parameter, Callable[[Tensor], Tensor]]:
    """Return a matrix with these weights, and a function that averages a gradient of it."""
    module = Prescribed([weights])
    module.weights[0].data.copy_(weights)
    model = add_hook(module, TreeState("path", bits, ranks_per_node=ranks_per_node))

    def average(gradient: Tensor) -> Tensor:
        model.zero_grad()
        model([gradient]).backward()
        module.weights[0].data.mul_(1.1)  # in place of a step
        return module.weights[0].grad

    return module.weights[0], average


def draw_with_dead_units(step: int) -> Tensor:
    """Return a gradient with zeros that are this rank's own, as after a ReLU."""
    gradient, chance = draw([SHAPE, SHAPE], step)
    gradient[dist.get_rank()] = 0
    return gradient * (chance < 1)


def assert_zeros_of_ddp(found: Tensor, given: Tensor, bits: float) -> None:
    assert_mean([found], [given], 1.5 * LARGEST_ERRORS[bits])
    is_zero = ~gather([given]).any(0).view(SHAPE)
    assert not found[is_zero].any()
    assert found[~is_zero].bool().float().mean() > 0.8  # at 1 bit, a tenth of the sums of levels cancel


def check_a_hook_masks_weights_that_are_not_zero_from_any_step_on() -> None:
    """The rotation gave masked elements an error, which Adam turned into full steps."""
    for (bits, ranks_per_node), first_step in select_rows(product(SETTINGS, (2, 0))):
        with note(bits, ranks_per_node, first_step):
            weight, average = build_layer(bits, ranks_per_node, torch.ones(SHAPE))
            for step in range(first_step):
                average(draw_with_dead_units(step))
            mask = torch.ones(SHAPE, dtype=torch.bool)
            weight.register_hook(mask.mul)
            for step in range(3):
                given = draw_with_dead_units(step)
                assert_zeros_of_ddp(average(given), given * mask, bits)
                mask.copy_(draw_mask(step + (step > 0) * dist.get_rank()))  # at last each rank has its own


def check_pruned_weights_get_no_gradient_without_a_hook() -> None:
    masks = (draw_mask(0), torch.ones(SHAPE).tril().bool(), (torch.arange(37 * 50) % 4 < 2).view(SHAPE))
    for (bits, ranks_per_node), mask in select_rows(zip(SETTINGS[1:], masks, strict=False)):
        with note(bits, ranks_per_node):
            weight, average = build_layer(bits, ranks_per_node, torch.ones(SHAPE))
            average(draw_with_dead_units(0))
            weight.data *= mask
            for step in range(2):
                given = draw_with_dead_units(step) * mask
                assert_zeros_of_ddp(average(given), given, bits)
            given = draw_with_dead_units(2)  # the pruned weights may grow back
            assert_zeros_of_ddp(average(given), given, bits)


def check_a_mask_in_the_forward_pass_is_found_by_its_zeros() -> None:
    for bits, ranks_per_node in select_rows(SETTINGS):
        _, average = build_layer(bits, ranks_per_node, torch.ones(SHAPE))
        for gradient in (*draw([SHAPE]), draw_with_dead_units(1)):
            assert_zeros_of_ddp(average(gradient * draw_mask(0)), gradient * draw_mask(0), bits)


def check_dead_units_and_the_hook_of_one_rank_cost_no_bytes() -> None:
    sent = []
    for is_plain in (True, False):
        weight, average = build_layer(4, 1, torch.zeros(SHAPE))
        if not is_plain and dist.get_rank() == 0:
            weight.register_hook(lambda _: None)
        with count_sent_bytes() as counts:
            for step in range(2):
                given = draw([SHAPE], step)[0] if is_plain else draw_with_dead_units(step)
                assert_mean([average(given)], [given], LARGEST_ERRORS[4])
        sent.append(counts)
    assert torch.equal(*sent)


def accumulate(
    state: Any, passes: int, skips_sync: bool, between: Callable[[nn.Module], object], **options: Any
) -> Any:
    """Return the gradients after some backward passes, whose terms have much in common."""
    model = add_hook(Prescribed(draw(SHAPES)), state, bucket_cap_mb=0.001, **options)
    for index in range(passes):
        with model.no_sync() if skips_sync and index < passes - 1 else nullcontext():
            model([gradient + 1 for gradient in draw(SHAPES, index)]).backward()
        if index < passes - 1:
            between(model)
    gradients = [parameter.grad for parameter in model.parameters()]
    assert_same_on_ranks(gradients)
    return flatten(gradients)


def check_accumulation_without_no_sync_is_as_exact_as_with_it() -> None:
    """Each pass quantized the whole sum again, so the errors added up."""
    exact = accumulate(None, 12, True, id)
    for (bits, ranks_per_node), is_view in select_rows(product(SETTINGS, (True, False))):
        once, each = (
            accumulate(
                TreeState("path", bits, ranks_per_node=ranks_per_node), 12, skips, id, gradient_as_bucket_view=is_view
            )
            for skips in (True, False)
        )
        assert measure_error(each, exact) < measure_error(once, exact), (bits, ranks_per_node, is_view)


def check_gradients_that_a_script_changes_between_passes() -> None:
    def clip(model: nn.Module) -> None:
        nn.utils.clip_grad_norm_(model.parameters(), 100.0)

    def drop_on_one_rank(model: nn.Module) -> None:
        if dist.get_rank() == 2:
            model.zero_grad()

    def negate_unseen_on_one_rank(model: nn.Module) -> None:
        for parameter in model.parameters() if dist.get_rank() == 0 else ():
            parameter.grad.data.neg_()

    changes = (negate_unseen_on_one_rank, drop_on_one_rank, clip, lambda model: model.zero_grad(set_to_none=False))
    for ranks_per_node, change in select_rows(product((1, 2), changes), 2):
        with note(ranks_per_node, change):
            found = accumulate(TreeState("path", ranks_per_node=ranks_per_node), 3, False, change)
            assert measure_error(found, accumulate(None, 3, False, change)) < LARGEST_ERRORS[4]


def check_accumulation_keeps_zeros_and_overflows() -> None:
    module = Prescribed(draw([SHAPE]))
    weight = module.weights[0]
    weight.register_hook(draw_mask(0).mul)
    model = add_hook(module, TreeState(bits=2))
    for factor, is_finite in ((1, True), (1, True), (inf, False), (1, False)):
        model([(factor if dist.get_rank() == 1 else 1) * draw([SHAPE])[0]]).backward()
        assert bool(weight.grad.isfinite().all()) == is_finite
        assert not is_finite or not weight.grad[~draw_mask(0)].any()
    model.zero_grad(set_to_none=False)
    model(draw([SHAPE])).backward()
    assert_zeros_of_ddp(weight.grad, draw([SHAPE])[0] * draw_mask(0), 2)
