"""Device functions of the kernels, equal to `compression.compiled_passes` and the hash of keys, bit for bit."""

from decentral.compression.kernels.launch import kernel, tl


@kernel
def load_difference(
    x: tl.tensor, reference: tl.tensor, at: tl.tensor, inside: tl.tensor, HAS_REFERENCE: tl.constexpr
) -> tl.tensor:
    """Return `(x - reference)[at]`, and 0 outside the vector."""
    u = tl.load(x + at, mask=inside, other=0.0)
    if HAS_REFERENCE:
        u = u - tl.load(reference + at, mask=inside, other=0.0)
    return u


@kernel
def magnitude_keys(u: tl.tensor) -> tl.tensor:
    """Return the bits of |u| as int32, which order as |u|."""
    return u.to(tl.int32, bitcast=True) & 0x7FFFFFFF


@kernel
def count_unsendable(unsendable: tl.tensor, keys: tl.tensor, LIMIT: tl.constexpr) -> None:
    """Add the number of keys that are LIMIT or more to `unsendable: (1,)`."""
    count = tl.sum((keys >= LIMIT).to(tl.int32))
    if count > 0:
        tl.atomic_add(unsendable, count.to(tl.int64))


@kernel
def update_target(
    target: tl.tensor, at: tl.tensor, inside: tl.tensor, weight: tl.tensor, values: tl.tensor, ADDING: tl.constexpr
) -> None:
    """Compute `target[at] += weight * values`, or `<- values`. The weight is passed as the bits of a float64."""
    if ADDING:
        old = tl.load(target + at, mask=inside)
        factor = weight.to(tl.int64).to(tl.float64, bitcast=True).to(old.dtype)
        tl.store(target + at, old + factor * values.to(old.dtype), mask=inside)
    else:
        tl.store(target + at, values.to(target.dtype.element_ty), mask=inside)


@kernel
def random_bits_16(low: tl.tensor, high: tl.tensor, index: tl.tensor) -> tl.tensor:
    """Return the upper 16 of the 32 random bits that are number `index` of the stream (low, high)."""
    x = index.to(tl.uint32) + low.to(tl.uint32)
    x = (x ^ (x >> 16)) * 0x7FEB352D
    x = x + high.to(tl.uint32)
    return ((x ^ (x >> 15)) * 0x846CA68B) >> 16
