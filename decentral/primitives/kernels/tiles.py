"""Device functions that read and write a program's part of a vector, its tile, in accesses of up to 16 bytes.

No kernel is compiled for a length or an alignment. So each access finds out at run time whether its tile is full and
begins at a multiple of 16 bytes. Only the others, such as a vector's last tile, go element by element.
"""

from decentral.primitives.kernels.launch import kernel, tl


@kernel
def locate_tile(size: tl.tensor, TILE: tl.constexpr) -> tl.tuple:
    """Return the index of this program's first element in a vector of `size`, and how many elements it has."""
    first = tl.program_id(0).to(tl.int64) * TILE
    return first, tl.minimum(size - first, TILE).to(tl.int32)


@kernel
def load_tile(vector: tl.tensor, first: tl.tensor, offsets: tl.tensor, count: tl.tensor) -> tl.tensor:
    """Return `vector[first + offsets]` where the offsets are below `count`, and 0 elsewhere.

    If `count` reaches the number of offsets, all of them must be below it.
    """
    if _is_full_and_aligned(vector + first, offsets, count):
        values = tl.load(_assume_aligned(vector, first) + offsets)
    else:
        values = tl.load(vector + first + offsets, mask=offsets < count, other=0)
    return values


@kernel
def store_tile(vector: tl.tensor, first: tl.tensor, offsets: tl.tensor, count: tl.tensor, values: tl.tensor) -> None:
    """Write the elements that `load_tile` reads."""
    if _is_full_and_aligned(vector + first, offsets, count):
        tl.store(_assume_aligned(vector, first) + offsets, values)
    else:
        tl.store(vector + first + offsets, values, mask=offsets < count)


@kernel
def _is_full_and_aligned(start: tl.tensor, offsets: tl.tensor, count: tl.tensor) -> tl.tensor:
    return (count >= offsets.numel) & (start.to(tl.int64) & 15 == 0)


@kernel
def _assume_aligned(vector: tl.tensor, first: tl.tensor) -> tl.tensor:
    # The hint marks an instruction. This one is new, so the other branch does not share it.
    return tl.multiple_of(vector + first, 16)
