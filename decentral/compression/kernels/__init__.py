"""Triton kernels for vectors on a GPU, which write the same messages as the compiled passes for main memory.

Tests compare every byte in Triton's interpreter, and compile the kernels for compute capability 9.0. They have not been
run on a GPU, so their speed is unknown. Modules here import triton: import them only if a vector is on a GPU.
"""
