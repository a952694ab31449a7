"""Where tests run Triton's kernels: on a GPU, or else in its interpreter, by a fixture that a test file imports."""

import sys
from collections.abc import Iterator

import pytest
import torch

PLACE = "cuda" if torch.cuda.is_available() else "cpu"


@pytest.fixture(scope="module", autouse=True)
def interpreter() -> Iterator[None]:
    """Triton with the interpreter, where there is no GPU."""
    with pytest.MonkeyPatch.context() as patched:
        if PLACE == "cpu":
            triton = sys.modules.get("triton")
            if triton is not None and isinstance(triton.language.sum, triton.JITFunction):
                pytest.skip("triton was imported without its interpreter; run this file in a process of its own")
            patched.setenv("TRITON_INTERPRET", "1")
        import decentral.compression.kernels.launch  # noqa: F401

        yield
