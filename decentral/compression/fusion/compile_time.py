"""Counts the processor time that each thread spends on compiling kernels; it can be read without loading LLVM."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from threading import local

_thread = local()


def read_compile_s() -> float:
    """Return the seconds of `time.thread_time` in which the calling thread has compiled."""
    return getattr(_thread, "compile_s", 0.0)


@contextmanager
def count_compile_time() -> Iterator[None]:
    """Add the processor time of the block to what `read_compile_s` returns in this thread."""
    began_s = time.thread_time()
    try:
        yield
    finally:
        _thread.compile_s = read_compile_s() + time.thread_time() - began_s
