"""The laws of all compressors, tried on a user's own one before a run."""

from collections.abc import Iterator

import torch
from torch import Tensor

from decentral.compression.compressor import Compressor
from decentral.compression.own import MeasuredCompressor, draw_normal, measure_error
from decentral.compression.random_key import RandomKey

_KEY = RandomKey(1, 2, 3)
_SLACK = 1.2  # of a stated bound, for the noise of its measure


def list_broken_laws(compressor: Compressor) -> Iterator[str]:
    """Yield each law that a compressor breaks, with what was found and what to do."""
    size = compressor.space.size
    x = draw_normal(compressor.space, seed=1)

    def compress(vector: Tensor) -> Tensor:
        return compressor.unpack(compressor.pack(vector, _KEY), size, _KEY)

    message = compressor.pack(given := x.clone(), _KEY)
    if not torch.equal(given, x):
        yield "“x stays as it is”: `pack` changes it; work on a copy"
    if compress(torch.zeros_like(x)).any():
        yield "“zeros stay zeros”; do not divide by a scale that may be 0, nor take the mean of no elements"
    vectors = {"normally distributed": x, "all 1": torch.ones_like(x), "about 1e-25": 1e-25 * x}
    for name, vector in vectors.items():
        if not compress(vector).isfinite().all():
            yield f"“finite numbers stay finite”, for elements that are {name}; clamp what you divide by"
    if not torch.equal(compressor.pack(x, _KEY), message):
        yield "“a vector has one message in a round”; keep no state, and draw random numbers only from torch"
    if not torch.equal(compressor.unpack(message, size, _KEY), compressor.unpack(message, size, _KEY._replace(node=0))):
        yield "“all nodes decode the same vector”; draw no random numbers of a node in decoding"
    yield from _list_broken_bounds(compressor)


def _list_broken_bounds(compressor: Compressor) -> Iterator[str]:
    contraction, variance = compressor.contraction, compressor.variance
    is_measured = isinstance(compressor, MeasuredCompressor)
    if is_measured and (contraction, variance) != (None, None):
        return
    ratio, is_unbiased = measure_error(compressor)
    found = f"|C(x) - x|² is {ratio:.3g} |x|² on normally distributed x"
    if (contraction, variance) == (None, None):
        remedy = "scale the result down" if is_measured else "state a `contraction` or a `variance`"
        yield f"“the error is smaller than x, or unbiased”: {found}; {remedy}"
    if contraction is not None and ratio > _SLACK * (1 - contraction) + 1e-6:
        yield f"“the stated bound holds”: {found}, but `contraction` is {contraction:.3g}"
    if variance is not None and (ratio > _SLACK * variance + 1e-6 or not is_unbiased):
        found += "" if is_unbiased else ", and C is biased"
        yield f"“the stated bound holds”: {found}, but `variance` is {variance:.3g}"
