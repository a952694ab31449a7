"""Which axes of an operation's tensors can be permuted, and which of them only together.

A rule takes the result and the arguments of a function of torch, and yields ties: lists of axes that may get any
permutation, if all get the same. An axis in no tie must keep its order, as must all axes of a function without a rule.
Tied axes of different lengths are cut into equally many pieces, such as channels and their flattened images.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import fields, is_dataclass
from functools import partial
from math import prod
from typing import Any

from torch import Tensor

Tie = list[tuple[Tensor, int]]
Ties = Iterator[Tie]


def find_tensors(value: Any) -> Iterator[Tensor]:
    """Yield the tensors in nested lists, tuples, mappings and dataclasses."""
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from find_tensors(item)
    elif is_dataclass(value):
        yield from find_tensors([getattr(value, field.name, None) for field in fields(value)])


def _tie_leading(out: Tensor, x: Tensor, count: int) -> Ties:
    return ([(out, dim), (x, dim)] for dim in range(count))


def _tie_elementwise(out: Tensor, /, *args: Any, **kwargs: Any) -> Ties:
    tensors = [out, *find_tensors((args, kwargs))]
    for dim in range(-out.ndim, 0):
        yield [(x, dim) for x in tensors if x.ndim >= -dim and x.shape[dim] == out.shape[dim]]


def _tie_linear(out: Tensor, x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Ties:
    if weight.ndim == 2:
        yield from _tie_leading(out, x, x.ndim - 1)
        yield [(x, -1), (weight, 1)]
        yield [(out, -1), (weight, 0), *((each, -1) for each in find_tensors(bias) if each.ndim)]


def _tie_product(out: Tensor, x: Tensor, matrix: Tensor) -> Ties:
    if matrix.ndim == 2:
        yield from _tie_leading(out, x, x.ndim - 1)
        yield [(x, -1), (matrix, 0)]
        yield [(out, -1), (matrix, 1)]


def _tie_product_and_sum(out: Tensor, bias: Tensor, x: Tensor, matrix: Tensor) -> Ties:
    yield from _tie_product(out, x, matrix)
    yield from _tie_elementwise(out, bias)


def _tie_convolution(
    out_dim: int, out: Tensor, x: Tensor, weight: Tensor, bias: Tensor | None = None, *_: Any, **__: Any
) -> Ties:
    channel = 1 - weight.ndim
    outputs = [(out, channel), *((each, 0) for each in find_tensors(bias))]
    if (out.shape[channel], x.shape[channel]) == (weight.shape[out_dim], weight.shape[1 - out_dim]):
        yield [(x, channel), (weight, 1 - out_dim)]
        yield [*outputs, (weight, out_dim)]
    elif weight.shape[1] == 1:  # depthwise
        yield [*outputs, (weight, 0), (x, channel)]


def _tie_embedding(out: Tensor, _indices: Tensor, weight: Tensor, *_: Any, **__: Any) -> Ties:
    yield [(out, -1), (weight, 1)]


def _tie_channels(out: Tensor, x: Tensor, *args: Any, **kwargs: Any) -> Ties:
    if x.ndim > 1:
        yield [(out, 1), (x, 1), *((each, 0) for each in find_tensors((args, kwargs)) if each.numel() > 1)]


def _tie_unpooled(pooled: int, out: Tensor, x: Tensor, *_: Any, **__: Any) -> Ties:
    return _tie_leading(out, x, x.ndim - pooled)


def _tie_unpadded(out: Tensor, x: Tensor, pad: Sequence[int], *_: Any, **__: Any) -> Ties:
    return _tie_leading(out, x, x.ndim - len(pad) // 2)


def _tie_reshaped(out: Tensor, x: Tensor, *_: Any, **__: Any) -> Ties:
    """Tie axes before which the two shapes have equally many elements."""
    before, after = ({prod(t.shape[:dim]): dim for dim in range(t.ndim) if t.shape[dim] > 1} for t in (x, out))
    return ([(x, dim), (out, after[count])] for count, dim in before.items() if count in after)


def _tie_reordered(out: Tensor, x: Tensor, *order: Any) -> Ties:
    dims = order[0] if order and isinstance(order[0], Sequence) else order
    return ([(out, new), (x, old)] for new, old in enumerate(dims))


def _tie_transposed(out: Tensor, x: Tensor, dim0: int, dim1: int) -> Ties:
    order = list(range(x.ndim))
    if order:
        order[dim0], order[dim1] = order[dim1], order[dim0]
    return _tie_reordered(out, x, order)


def _tie_reduced(out: Tensor, x: Tensor, dim: int | Sequence[int], keepdim: bool = False) -> Ties:
    if out.ndim:
        reduced = {each % x.ndim for each in ([dim] if isinstance(dim, int) else dim or range(x.ndim))}
        kept = [each for each in range(x.ndim) if each not in reduced]
        yield from ([(x, each)] for each in reduced)
        yield from ([(x, old), (out, old if keepdim else new)] for new, old in enumerate(kept))


def _tie_concatenated(out: Tensor, tensors: Sequence[Tensor], dim: int = 0) -> Ties:
    if all(x.ndim == out.ndim for x in tensors):
        yield from ([(x, each) for x in (out, *tensors)] for each in range(out.ndim) if each != dim % out.ndim)


def _tie_indexed(out: Tensor, x: Tensor, index: Any) -> Ties:
    """Tie the axes that an index of integers, slices and None takes whole."""
    items = index if isinstance(index, tuple) else (index,)
    if all(item is None or type(item) in (int, slice) for item in items):
        old = new = 0
        for item in items:
            if item == slice(None):
                yield [(x, old), (out, new)]
            old, new = old + (item is not None), new + (type(item) is not int)
        yield from ([(x, dim), (out, dim)] for dim in range(old - x.ndim, 0))


# Softmax and the norms of layers are not elementwise, but treat all positions of an axis alike.
_ELEMENTWISE = """
    add radd iadd sub rsub isub mul rmul imul div rdiv truediv itruediv neg abs pow square sqrt rsqrt exp log sin cos
    erf clamp maximum minimum relu relu6 leaky_relu elu selu celu gelu silu mish tanh sigmoid log_sigmoid softplus
    softsign hardtanh hardswish hardsigmoid dropout dropout1d dropout2d dropout3d alpha_dropout clone contiguous detach
    to float double expand softmax log_softmax normalize layer_norm rms_norm
"""
_POOLS = ("max_pool", "avg_pool", "adaptive_max_pool", "adaptive_avg_pool")

RULES: dict[str, Callable[..., Ties]] = {
    **dict.fromkeys(_ELEMENTWISE.split(), _tie_elementwise),
    **dict.fromkeys(("batch_norm", "instance_norm", "group_norm", "prelu"), _tie_channels),
    **dict.fromkeys(("view", "reshape", "flatten", "unflatten", "squeeze", "unsqueeze"), _tie_reshaped),
    **dict.fromkeys(("mean", "sum", "amax", "amin"), _tie_reduced),
    **dict.fromkeys(("matmul", "mm"), _tie_product),
    **dict.fromkeys(("t", "T"), lambda out, x: _tie_reordered(out, x, range(x.ndim)[::-1])),
    **{f"conv{n}d": partial(_tie_convolution, 0) for n in (1, 2, 3)},
    **{f"conv_transpose{n}d": partial(_tie_convolution, 1) for n in (1, 2, 3)},
    **{f"{pool}{n}d": partial(_tie_unpooled, n) for pool in _POOLS for n in (1, 2, 3)},
    "addmm": _tie_product_and_sum,
    "cat": _tie_concatenated,
    "embedding": _tie_embedding,
    "getitem": _tie_indexed,
    "interpolate": lambda out, x, *_, **__: _tie_leading(out, x, 2),
    "linear": _tie_linear,
    "pad": _tie_unpadded,
    "permute": _tie_reordered,
    "transpose": _tie_transposed,
}
"""Rules by the name of a function or property, without underscores at its ends."""

_METADATA = "shape size dim ndim numel len dtype device requires_grad is_floating_point is_nested is_cuda is_contiguous"
METADATA = frozenset(_METADATA.split())
"""Names of what reads no number of a tensor."""
