"""Read plain data and arrays of numbers from pickles, without running anything that a file names.

A file gets stand-ins for the few names that NumPy writes. NumPy's own classes would let it build arrays of objects from
raw bytes, and so read and write any memory.
"""

import pickle
import re
from io import BytesIO
from typing import Any

import numpy as np


def read_pickled_data(content: bytes) -> Any:
    """Return the object in a pickle that consists of plain data and arrays of numbers.

    Raises:
        ValueError: the file is no pickle, is damaged, or names a function or class that is not for arrays.
    """
    try:
        return _Unpickler(BytesIO(content), encoding="latin-1").load()  # which keeps every byte of Python 2's strings
    except ValueError:
        raise
    except Exception as error:  # as its manual says, pickle may raise anything
        raise ValueError(f"it is damaged ({type(error).__name__}: {error})") from error


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        found = _ALLOWED.get((module.replace("numpy.core.", "numpy._core.").replace("__builtin__", "builtins"), name))
        if found is None:
            named = f"{module} {name}"[:60]
            raise ValueError(f"it names {named}, which is neither plain data nor an array, and was not run")
        return found


class _NumericType:
    """In place of `np.dtype`; of its state, only the byte order is taken."""

    def __init__(self, code: str, *_: Any) -> None:
        if not re.fullmatch(r"[<>|=]?[biuf]\d+", code):
            raise ValueError(f"it holds an array of {code[:20]!r}, which is not a numeric type")
        self.dtype = np.dtype(code)

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        self.dtype = self.dtype.newbyteorder(state[1])


class _NumericArray(np.ndarray[Any, Any]):
    """An array whose state has a `_NumericType`."""

    def __setstate__(self, state: Any) -> None:
        shape, kind, by_columns, content = state[-4:]
        super().__setstate__((1, shape, kind.dtype, by_columns, content))


def _build_array(content: Any, kind: _NumericType, shape: Any = (), order: Any = "C", axes: Any = None) -> Any:
    content = content.encode("latin-1") if isinstance(content, str) else content
    flat = np.frombuffer(content, kind.dtype)
    if axes is not None:  # protocol 5 keeps a transposed array in the order of its memory
        return flat.reshape(shape).transpose(axes)
    return flat.reshape(shape, order=order)


_ALLOWED: dict[tuple[str, str], Any] = {
    ("numpy", "dtype"): _NumericType,
    ("numpy", "ndarray"): object(),  # only an argument of `_reconstruct`
    ("numpy._core.multiarray", "_reconstruct"): lambda *_: _NumericArray(0),
    ("numpy._core.multiarray", "scalar"): lambda kind, content: _build_array(content, kind).item(),
    ("numpy._core.numeric", "_frombuffer"): _build_array,
    ("_codecs", "encode"): lambda text, _: text.encode("latin-1"),  # how protocols 0 to 2 write bytes
    ("builtins", "bytes"): lambda: b"",
}
