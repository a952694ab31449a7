"""The few operations from which all codecs get their speed. Each is defined in torch, for any device.

    dispatch      `@primitive`, which chooses how a call runs; begin here
    bits          packs integers without gaps
    quantizer     the block quantizer, whose rules for scales and rounding are arguments
    norms         scales the elements of a bucket of gradients, whose `pieces` are a table
    rotation      makes a block about normally distributed
    hops          the quantizer with that scaling and rotation, for the tree all-reduce
    sweep         weighted sums and the quantizer in one pass over memory, for streams
    signs         packs signs, and adds with them
    selection     the largest elements, or random ones; `indices` packs theirs
    weighted_sum  sums of vectors, for gossip and for decoding
    random_words  random numbers that all devices share
    ranges        counts invalid elements, without a wait for a GPU
    remainders    keeps float32 beside parameters of bfloat16; `flagged_copy` follows their resets
    placement     no primitive, but what plain torch must know of a device

Only a primitive may have faster versions: a plain loop of numba in `loops/`, and a kernel of Triton in `kernels/`, each
in a file of the definition's name. `tests/primitives/test_equality.py` holds all three equal, bit for bit.
"""
