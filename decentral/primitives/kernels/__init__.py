"""The primitives for a GPU, as kernels of Triton.

No step waits for the compiler. `binaries` makes one binary of a kernel for all sizes and addresses. Kernels that follow
from a job's options are compiled as it starts, and those of `sweep` in the background.

Tests compare every byte in Triton's interpreter, and compile the kernels for sm_80, sm_90 and gfx942. They have not
been run on a GPU, so their speed is unknown. Modules here import triton: import them only if a vector is on a GPU.
"""
