"""Runs a sequence of operations on flat vectors and on messages of `BlockLevels` in one pass over memory.

fused_pass      records the operations, and runs them; begin here
kernels         turns a sequence of them into a loop of machine code
level_codes     the code for the scales and levels of a message
lanes           arithmetic on LLVM's vectors, in which that code is written
"""
