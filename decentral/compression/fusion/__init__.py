"""Runs a sequence of operations on flat vectors, and on the messages of streams, in one pass over memory.

    fused_pass      the interface, which records the operations and chooses how they run; begin here
    outline         what it has recorded
    torch_pass      runs that in torch's operations
    cpu_pass        runs it in main memory, by a kernel; `compression/kernels/passes.py` does so on a GPU
    kernels         writes a sequence of operations as one loop
    machine_code    has LLVM compile that loop, and keeps the result on disk
    level_codes     the part of that loop which writes and reads a message of `BlockLevels`
    lanes, words    arithmetic on LLVM's vectors, and its integers and loops, in which all kernels are written
    tree_codec      the loops of the tree all-reduce, with their parts in `tree_norms` and `tree_blocks`

A pass that uses another code than `BlockLevels` runs in torch's operations, so a new code needs nothing in this folder.
"""
