"""The few operations from which all codecs get their speed. Each is defined in torch, for any device.

    dispatch      `@primitive`, which chooses how a call runs; begin here
    bits          packs integers without gaps
    quantizer     the block quantizer, whose rules for scales and rounding are arguments
    norms         scales the elements of a bucket of gradients, whose `pieces` are a table
    rotation      makes a block about normally distributed
    hops          the quantizer with that scaling and rotation, for the tree all-reduce
    sweep         weighted sums and the quantizer in one pass over memory, for streams

Only a primitive may have faster versions: a plain loop of numba in `loops/`, and a kernel of Triton in `kernels/`, each
in a file of the definition's name. `tests/primitives/test_equality.py` holds all three equal, bit for bit.
"""
