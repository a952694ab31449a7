"""Triton kernels of single codecs, on the launcher of `primitives/kernels`."""
