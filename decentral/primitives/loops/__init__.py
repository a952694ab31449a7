"""The primitives for CPU memory, as plain loops that numba compiles. None holds the GIL.

LLVM vectorizes a loop only if no index can be negative, so an index with an offset is made unsigned.
"""
