"""Where tests run Triton's kernels: on a GPU, or else in its interpreter."""

import sys
from collections.abc import Iterator

import pytest
import torch

PLACE = "cuda" if torch.cuda.is_available() else "cpu"


def use_interpreter(monkeypatch: pytest.MonkeyPatch) -> None:
    """Import Triton with the interpreter, where there is no GPU."""
    if PLACE == "cpu":
        triton = sys.modules.get("triton")
        if triton is not None and isinstance(triton.language.sum, triton.JITFunction):
            pytest.skip("triton was imported without its interpreter; run this file in a process of its own")
        monkeypatch.setenv("TRITON_INTERPRET", "1")
    import decentral.primitives.kernels.launch  # noqa: F401


@pytest.fixture(scope="module", autouse=True)
def interpreter() -> Iterator[None]:
    """The interpreter for all tests of a file that imports this fixture."""
    with pytest.MonkeyPatch.context() as patched:
        use_interpreter(patched)
        yield
