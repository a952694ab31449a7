"""What `tree_hook` makes of prescribed gradients, against their exact mean."""

import io
from itertools import product
from math import inf, nan

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn

from decentral import TreeState
from decentral.errors import ConfigError
from tests.integrations.tree_hook_ranks import (
    LARGEST_ERRORS,
    WIDTHS,
    add_hook,
    assert_averages,
    assert_mean,
    assert_same_on_ranks,
    build_average,
    draw,
    flatten,
    gather,
    list_errors,
    measure_error,
    note,
    select_rows,
)

SHAPES = ((70, 90), (1500,), (8, 6, 3, 3), (5,), (33, 257))
SMALL = 1e-4
TINY_BUCKETS = {"bucket_cap_mb": 0.001}


def check_each_width_is_closer_to_the_mean_than_the_one_before() -> None:
    given = draw(SHAPES)
    for graph in select_rows(("path", "complete")):
        errors = []
        for bits in WIDTHS:
            with note(graph, bits):
                found = build_average(given, TreeState(graph, bits))(given)
                errors.append(assert_mean(found, given, LARGEST_ERRORS[bits]))
        assert errors == sorted(set(errors), reverse=True), errors


def check_errors_cancel_over_steps() -> None:
    """The mean of 36 independent errors is a sixth of one. Heavy tails and an offset would show a bias."""
    given = [tensor**3 + 1 for tensor in draw([(40, 50), (700,)])]
    exact = gather(given).mean(0)
    for bits in select_rows((4, 1, 2, 8)):
        average = build_average(given, TreeState("star", bits))
        results = torch.stack([flatten(average(given)) for _ in range(36)])
        single = measure_error(results[0], exact)
        of_mean = measure_error(results.mean(0), exact)
        assert of_mean < single / (5 if bits >= 4 else 8), (bits, single, of_mean)
        slope = float(results.mean(0) @ exact / (exact @ exact))
        assert abs(slope - 1) < 0.03, (bits, slope)


def check_factors_deliver_the_rest_of_a_gradient_in_later_steps() -> None:
    given = [tensor**3 + 1 for tensor in draw([(40, 50), (700,)])]
    exact = gather(given).mean(0)
    for ranks_per_node in select_rows((1, 2)):
        average = build_average(given, TreeState("star", 0.9, ranks_per_node=ranks_per_node))
        results = torch.stack([flatten(average(given)) for _ in range(60)])
        assert measure_error(results.mean(0), exact) < measure_error(results[0], exact) / 4


def check_bits_do_not_depend_on_buckets() -> None:
    layouts = (TINY_BUCKETS, {"bucket_cap_mb": 0.03, "gradient_as_bucket_view": True})
    rows = (("ring", 0.3, 1), ("ring", 2, 1), ("complete", 4, 1), ("path", 32, 1), ("complete", 1, 2), ("path", 0.3, 2))
    for graph, bits, ranks_per_node in select_rows(rows):
        averages = [
            build_average(draw(SHAPES), TreeState(graph, bits, ranks_per_node=ranks_per_node), **options)
            for options in ({}, *select_rows(layouts))
        ]
        for step in range(3):
            first, *others = (flatten(average(draw(SHAPES, step))) for average in averages)
            assert all(torch.equal(first, other) for other in others), (graph, bits, step)


def check_a_nonfinite_gradient_reaches_all_ranks_and_no_later_step() -> None:
    for bits, ranks_per_node in select_rows(
        [(4, 1), (2, 2), (0.3, 1), (0.3, 2), (1, 1), (2, 1), (8, 1), (16, 1), (32, 1)]
    ):
        state = TreeState("path", bits, ranks_per_node=ranks_per_node)
        average = build_average(draw(SHAPES), state, **TINY_BUCKETS)
        for step, (value, rank, parameter) in enumerate([(nan, 3, 0), (inf, 0, 3), (-inf, 1, 1)]):
            with note(bits, ranks_per_node, value):
                given = draw(SHAPES, step)
                if dist.get_rank() == rank:
                    given[parameter].view(-1)[-1] = value
                assert not average(given)[parameter].view(-1)[-1].isfinite()
                given = draw(SHAPES, step)
                assert_mean(average(given), given, LARGEST_ERRORS[bits])


def check_errors_of_a_nonfinite_step_are_discarded() -> None:
    """After an overflow the other gradients are huge, and their errors would drown many steps at a lower loss scale."""
    for bits, ranks_per_node, parameter in select_rows(product((2, 0.3), (2, 1), (0, 3, 4))):
        with note(bits, ranks_per_node, parameter):
            state = TreeState("path", bits, ranks_per_node=ranks_per_node)
            average = build_average(draw(SHAPES), state, **TINY_BUCKETS)
            for step in range(2):
                average(draw(SHAPES, step))
            assert flatten(list_errors(state)).any()
            given = [1e6 * tensor for tensor in draw(SHAPES)]
            if dist.get_rank() == 3:
                given[parameter].view(-1)[0] = inf
            average(given)
            saved = flatten(list_errors(state))
            given = draw(SHAPES, 3)
            assert_mean(average(given), given, LARGEST_ERRORS[bits])
            assert not saved.any()


def check_models_that_share_a_state_forget_their_overflows() -> None:
    """The step after an overflow is the other model's. The first must still drop its errors that are not finite."""
    for bits in select_rows((2, 0.3)):
        state = TreeState(bits=bits)
        first, second = (build_average(draw(SHAPES[:1]), state) for _ in range(2))
        given = draw(SHAPES[:1])
        first([inf * given[0]])
        second(given)
        assert_mean(first(given), given, LARGEST_ERRORS[bits])


def check_a_nonfinite_sparse_gradient_discards_the_errors_of_dense_ones() -> None:
    state = TreeState(bits=2)
    layers = nn.ModuleDict({"table": nn.Embedding(9, 4, sparse=True), "dense": nn.Linear(30, 30)})
    layers.forward = lambda factor: layers.table(torch.tensor(3)).sum() * factor + layers.dense(*draw([(30,)])).sum()
    model = add_hook(layers, state)
    for factor in (1.0, inf):
        model.zero_grad()
        model(factor if dist.get_rank() == 1 else 1.0).backward()
        assert flatten([layers.table.weight.grad]).isfinite().all() == (factor == 1)
        assert flatten(list_errors(state)).any() == (factor == 1), factor


def check_the_error_of_a_finite_spike_is_soon_forgotten() -> None:
    """A script clips the spike, but not its error. That came back as a constant push, for thousands of steps."""
    for bits, limit in select_rows([(2, 0.84), (1, 1.75), (0.3, 1.4)]):
        average = build_average(draw(SHAPES[:1]), TreeState("star", bits))
        average([(1e4 if dist.get_rank() == 1 else 1) * tensor for tensor in draw(SHAPES[:1])])
        for step in range(1, 16):
            given = draw(SHAPES[:1], step)
            found = average(given)
        assert_mean(found, given, limit)


def check_a_loaded_state_gives_the_bits_of_an_unbroken_run() -> None:
    rows = ((2, 2, True), (0.3, 2, True), (1, 1, True), (2, 1, False), (0.3, 1, False), (4, 1, True))
    for bits, ranks_per_node, is_last_finite in select_rows(rows):
        states = [TreeState("path", bits, ranks_per_node=ranks_per_node) for _ in range(3)]
        unbroken, resumed, fresh = (build_average(draw(SHAPES), state, **TINY_BUCKETS) for state in states)
        for step in range(3):
            given = draw(SHAPES, step)
            if step == 2 and not is_last_finite:
                given[1][0] = nan
            unbroken(given)
        file = io.BytesIO()
        torch.save(states[0].state_dict(), file)
        expected = [flatten(unbroken(draw(SHAPES, step))) for step in range(3, 5)]
        assert not torch.equal(flatten(fresh(draw(SHAPES, 3))), expected[0])
        for state, average in ((states[1], resumed), (states[0], unbroken)):
            state.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
            for step, result in enumerate(expected, 3):
                assert torch.equal(flatten(average(draw(SHAPES, step))), result), (bits, ranks_per_node, step)


def check_the_errors_of_another_model_are_refused() -> None:
    saving = TreeState(bits=2)
    assert_averages(saving)
    loading = TreeState(bits=2)
    loading.load_state_dict(saving.state_dict())
    with pytest.raises((ConfigError, RuntimeError), match="found a saved error of"):
        assert_averages(loading, [(9, 9), (7,)])


def check_tiny_and_huge_gradients() -> None:
    for bits, scale in select_rows(product((2, 0.3, 1, 4, 8, 16), (1e-30, 1e30)), 2):
        with note(bits, scale):
            average = build_average(draw(SHAPES), TreeState("ring", bits))
            for step in range(2):
                given = [scale * tensor for tensor in draw(SHAPES, step)]
                assert_mean(average(given), given, LARGEST_ERRORS[bits])


def check_parameters_of_very_different_scales_in_one_bucket() -> None:
    scales = (1e30, 1e-30, 1.0, 1e20, 1e-20)
    given = [scale * tensor for scale, tensor in zip(scales, draw(SHAPES), strict=True)]
    found = build_average(given, TreeState())(given)
    for scale, result, gradient in zip(scales, found, given, strict=True):
        with note(scale):
            assert_mean([result], [gradient], 0.4)


def list_masks() -> dict[str, Tensor]:
    """Return parts of gradients, by name: rows, columns or both of several shapes, and elements of vectors."""
    masks = {}
    for shape in ((64, 96), (6, 1500), (1500, 6), (300, 10), (40, 300), (24, 16, 3, 3)):
        rows, columns = torch.zeros((2, *shape), dtype=torch.bool)
        rows[1::5] = True
        columns[:, 2::7] = True
        masks |= {f"rows of {shape}": rows, f"columns of {shape}": columns, f"both of {shape}": rows | columns}
        masks[f"most rows of {shape}"] = ~rows
        masks[f"most columns of {shape}"] = ~columns
    for shape in ((3000,), (3000, 1), (1, 3000), (100,)):
        mask = torch.zeros(shape, dtype=torch.bool)
        mask.view(-1)[::9] = True
        masks |= {f"elements of {shape}": mask, f"most elements of {shape}": ~mask}
    return masks


def assert_small_parts_survive(masks: dict[str, Tensor], given: list[Tensor], bits: int) -> None:
    found = build_average(given, TreeState("ring", bits))(given)
    exact = gather(given).mean(0).split([mask.numel() for mask in masks.values()])
    errors = {
        name: measure_error(result[mask].double(), mean[mask.flatten()])
        for (name, mask), result, mean in zip(masks.items(), found, exact, strict=True)
    }
    drowned = {name: error for name, error in errors.items() if not error < 2 * LARGEST_ERRORS[bits]}
    assert not drowned, (bits, drowned)


def check_small_rows_and_columns_are_not_drowned() -> None:
    """Where a small row meets a small column, the element is as small as they are."""
    masks = list_masks()
    normal = draw([mask.shape for mask in masks.values()])
    given = [torch.where(mask, SMALL * tensor, tensor) for mask, tensor in zip(masks.values(), normal, strict=True)]
    for bits in select_rows((4, 2)):
        assert_small_parts_survive(masks, given, bits)


def check_products_of_scales_of_rows_and_columns_are_not_drowned() -> None:
    """Features and outputs of a linear layer have scales of their own, here over six decades each."""
    shapes = ((64, 96), (12, 1500), (1500, 12))
    generator = torch.Generator().manual_seed(0)
    scales = [
        torch.outer(*(10 ** (-6 * torch.rand(length, generator=generator)) for length in shape)) for shape in shapes
    ]
    given = [scale * tensor for scale, tensor in zip(scales, draw(shapes), strict=True)]
    found = build_average(given, TreeState("ring"))(given)
    for scale, result, gradient in zip(scales, found, given, strict=True):
        with note(scale.shape):
            assert_mean([result / scale], [gradient / scale], 2 * LARGEST_ERRORS[4])


def check_isolated_large_elements_drown_no_other_row_or_column() -> None:
    masks = {}
    given = draw([(64, 96), (12, 1500), (1500, 12), (3000,)])
    for gradient in given:
        mask = torch.ones_like(gradient, dtype=torch.bool)
        matrix = gradient.view(len(gradient), -1)
        for row, column in ((3, 0), (7, -1)):
            matrix[row, column] = 1 / SMALL
            mask[row] = False
            if gradient.dim() > 1:
                mask[:, column] = False
        masks[str(gradient.shape)] = mask
    assert_small_parts_survive(masks, given, 4)


def check_rows_and_columns_that_are_zero_on_all_ranks_get_zero() -> None:
    """They had gradients in the step before, so at 1 and 2 bits they have errors. Factors would still deliver those."""
    masks = list_masks() | {"all": torch.ones(50, 50, dtype=torch.bool)}
    normal = draw([mask.shape for mask in masks.values()])
    given = [tensor.masked_fill(mask, 0) for mask, tensor in zip(masks.values(), normal, strict=True)]
    for bits, ranks_per_node in select_rows([(2, 2), (1, 1), (0.3, 2), (4, 1), (8, 2)]):
        average = build_average(given, TreeState("ring", bits, ranks_per_node=ranks_per_node))
        average(normal if bits >= 1 else given)
        found = average(given)
        moved = [name for (name, mask), result in zip(masks.items(), found, strict=True) if result[mask].any()]
        assert not moved, (bits, moved)
        assert_mean(found, given, 2 * LARGEST_ERRORS[bits])


def check_an_embedding_has_gradients_in_the_rows_that_some_rank_has_used() -> None:
    for width, bits in select_rows([(10, 2), (300, 4), (10, 4), (300, 2)], 2):
        model = add_hook(nn.Embedding(200, width), TreeState("ring", bits))
        for step in range(3):
            model.zero_grad()
            tokens = torch.randint(200, (12,), generator=torch.Generator().manual_seed(10 * step + dist.get_rank()))
            (model(tokens) * draw([(12, width)], step)[0]).sum().backward()
            gradient = model.module.weight.grad
            assert_same_on_ranks([gradient])
            used = gather([tokens]).long().unique()
            assert torch.equal(gradient.any(1).nonzero().flatten(), used), (width, bits, step)


def check_types_of_gradients() -> None:
    roundings = {torch.bfloat16: 0.01, torch.float16: 1e-3, torch.float64: 0, torch.complex64: 0, torch.complex128: 0}
    rows = product(((4, 2), (2, 1), (0.3, 1), (32, 1)), roundings.items())
    for (bits, ranks_per_node), (dtype, rounding) in select_rows(rows, 3):
        with note(dtype, bits):
            given = draw(SHAPES, dtype=dtype)
            average = build_average(given, TreeState("ring", bits, ranks_per_node=ranks_per_node))
            for _ in range(2):
                assert_mean(average(given), given, LARGEST_ERRORS[bits] + rounding)


def check_a_sum_beyond_float16_whose_mean_fits() -> None:
    given = [torch.full((40, 50), 30000.0, dtype=torch.float16)]
    for bits, ranks_per_node in select_rows(product((8, 16, 32), (2, 1))):
        with note(bits, ranks_per_node):
            average = build_average(given, TreeState("path", bits, ranks_per_node=ranks_per_node))
            assert_mean(average(given), given, 0.02)


def check_mixed_types_and_odd_shapes() -> None:
    """With error feedback, a rebuilt bucket that began with an empty shard read beyond the end of its errors."""
    shapes = ((), (0,), (1,), (3, 0), (0, 5), (1, 1), (1, 700), (2, 1, 129), (257,))
    given = [*draw(shapes), *draw([(30, 30), ()], 1, torch.bfloat16), *draw([(0,)], 2, torch.float16)]
    given += draw([(20, 20), ()], 3, torch.complex64)
    rows = product(((2, 2), (2, 1), (0.3, 2), (0.3, 1), (8, 1), (32, 4)), ({}, {"bucket_cap_mb": 1e-6}))
    for (bits, ranks_per_node), options in select_rows(rows):
        with note(bits, ranks_per_node, options):
            average = build_average(given, TreeState("ring", bits, ranks_per_node=ranks_per_node), **options)
            for _ in range(3):
                assert_mean(average(given), given, LARGEST_ERRORS[bits] + 0.01)


def check_channels_last_and_transposed_parameters() -> None:
    given = draw([(24, 16, 3, 3), (80, 50)])
    given = [given[0].contiguous(memory_format=torch.channels_last), given[1].t()]
    for gradient in given:
        gradient[3] = 0
        gradient[:, 5] = 0
    for ranks_per_node, is_view in select_rows([(2, True), (1, False)]):
        average = build_average(given, TreeState(ranks_per_node=ranks_per_node), gradient_as_bucket_view=is_view)
        for _ in range(2):
            found = average(given)
            assert_mean(found, given, LARGEST_ERRORS[4])
            moved = [(bool(result[3].any()), bool(result[:, 5].any())) for result in found]
            assert moved == [(False, False)] * 2, moved
