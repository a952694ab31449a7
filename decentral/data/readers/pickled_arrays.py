"""Read plain data and NumPy arrays from pickles, without running anything that a file names.

`pickle.load` calls the functions that a file names, so a file can run any code. Here `pickletools` only splits the file
into instructions, and this module carries out those that build dicts, lists, tuples, text, bytes, numbers and arrays of
numbers. Pickles of Python 2 have text where they mean bytes: it is decoded as Latin-1, which keeps every byte.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from pickletools import genops
from typing import Any, NamedTuple

import numpy as np

_LITERALS = frozenset(
    (
        *("INT", "BININT", "BININT1", "BININT2", "LONG", "LONG1", "LONG4", "FLOAT", "BINFLOAT"),
        *("STRING", "BINSTRING", "SHORT_BINSTRING", "BINBYTES", "SHORT_BINBYTES", "BINBYTES8", "BYTEARRAY8"),
        *("UNICODE", "BINUNICODE", "SHORT_BINUNICODE", "BINUNICODE8"),
    )
)
"""Instructions that put a number, text or bytes on the stack."""
_IGNORED = frozenset(("PROTO", "FRAME", "STOP"))
_NUMERIC_TYPE = re.compile(r"[<>|=]?([biuf]\d+)")


class _Name(NamedTuple):
    """A function or class that the file names."""

    text: str


@dataclass
class _Array:
    """An array whose contents follow in a later instruction, or the type of an array."""

    value: Any = None


def read_pickled_data(content: bytes) -> Any:
    """Return the object in a pickle that consists of plain data and arrays of numbers.

    Raises:
        ValueError: the file is no pickle, is damaged, or names a function or class that is not for arrays.
    """
    builder = _Builder()
    try:
        for instruction, argument, _ in genops(content):
            builder.carry_out(instruction.name, argument)
        return _finish(builder.stack.pop())
    except (IndexError, KeyError, TypeError, AttributeError, OverflowError) as error:
        raise ValueError(f"it is damaged ({type(error).__name__}: {error})") from error


class _Builder:
    """Builds the object on a stack, as a pickle's instructions say."""

    def __init__(self) -> None:
        self.stack: list[Any] = []
        self._marked: list[list[Any]] = []  # stacks below the marks
        self._memo: dict[int, Any] = {}

    def carry_out(self, name: str, argument: Any) -> None:
        if name in _LITERALS:
            self.stack.append(argument)
        elif name in _STEPS:
            _STEPS[name](self, argument)
        elif name not in _IGNORED:
            raise ValueError(f"it holds more than plain data and arrays (instruction {name})")

    def push(self, item: Any) -> None:
        self.stack.append(item)

    def mark(self, _: Any) -> None:
        self._marked.append(self.stack)
        self.stack = []

    def pop_marked(self) -> list[Any]:
        """Return the objects above the last mark."""
        items, self.stack = self.stack, self._marked.pop()
        return [_finish(item) for item in items]

    def pop(self, count: int) -> tuple[Any, ...]:
        if len(self.stack) < count:
            raise ValueError("it is damaged (it ends in the middle of an object)")
        items = tuple(_finish(item) for item in self.stack[-count:])
        del self.stack[-count:]
        return items

    def memoize(self, index: int | None) -> None:
        self._memo[len(self._memo) if index is None else index] = self.stack[-1]

    def recall(self, index: int) -> None:
        self.stack.append(self._memo[index])

    def extend(self, items: list[Any]) -> None:
        self._expect(list).extend(items)

    def update(self, items: list[Any]) -> None:
        self._expect(dict).update(zip(items[::2], items[1::2], strict=True))

    def push_dict(self, items: list[Any]) -> None:
        self.push({})
        self.update(items)

    def _expect(self, kind: type) -> Any:
        if not isinstance(self.stack[-1], kind):
            raise ValueError(f"it is damaged (it adds items to a {type(self.stack[-1]).__name__})")
        return self.stack[-1]

    def call(self, _: Any) -> None:
        """Build what the call of a function would return, if the function belongs to arrays."""
        (arguments,) = self.pop(1)
        name = self.stack.pop()
        text = name.text if isinstance(name, _Name) else str(name)[:40]
        if text not in _CALLS:
            raise ValueError(f"it names {text[:60]}, which is neither plain data nor an array, and was not run")
        self.stack.append(_CALLS[text](*arguments))

    def set_state(self, _: Any) -> None:
        """Complete an array, whose shape, type and bytes are in its state, or the byte order of a type."""
        state = self.stack.pop()
        target = self.stack[-1]
        if not isinstance(target, _Array) or not isinstance(state, tuple):
            raise ValueError("it holds objects that are neither plain data nor arrays")
        if isinstance(target.value, np.dtype):
            if state[1] in ("<", ">"):
                target.value = target.value.newbyteorder(state[1])
        else:
            shape, kind, by_columns, content = state[-4:]
            target.value = _build_array(content, kind, shape, "F" if by_columns else "C")


def _finish(item: Any) -> Any:
    """Return an object as an item of others; of functions and classes, only the array's may be one, an argument."""
    if isinstance(item, _Name) and item.text != "numpy ndarray":
        raise ValueError(f"it names {item.text[:60]}, which is neither plain data nor an array")
    return item.value if isinstance(item, _Array) and not isinstance(item.value, np.dtype) else item


def _build_type(code: str, *_: Any) -> _Array:
    if not (found := _NUMERIC_TYPE.fullmatch(code)):
        raise ValueError(f"it holds an array of {code[:20]!r}, which is not a numeric type")
    return _Array(np.dtype(found[1]))


def _build_array(content: Any, kind: _Array, shape: tuple[int, ...], order: Any = "C") -> Any:
    """Build an array on bytes that the file holds, so that a false shape cannot allocate memory."""
    if not isinstance(kind, _Array) or not isinstance(kind.value, np.dtype):
        raise ValueError("it holds an array without a type")
    content = content.encode("latin-1") if isinstance(content, str) else content
    return np.frombuffer(content, kind.value).reshape(shape, order=order)


def _encode(text: str, encoding: str = "latin1") -> bytes:
    if encoding not in ("latin1", "latin-1"):
        raise ValueError(f"it holds bytes in the encoding {encoding[:20]!r}")
    return text.encode("latin-1")


_ARRAY_MODULES = ("numpy.core", "numpy._core")
_CALLS: dict[str, Callable[..., Any]] = {
    "numpy dtype": _build_type,
    "_codecs encode": _encode,
    **{f"{module} bytes": lambda *content: b"".join(content) for module in ("builtins", "__builtin__")},
    **{f"{module}.multiarray _reconstruct": lambda *_: _Array() for module in _ARRAY_MODULES},
    **{
        f"{module}.multiarray scalar": lambda kind, content: _build_array(content, kind, ()).item()
        for module in _ARRAY_MODULES
    },
    **{f"{module}.numeric _frombuffer": _build_array for module in _ARRAY_MODULES},
}
"""What the calls in pickles of arrays return, by the function's module and name."""

_STEPS: dict[str, Callable[[_Builder, Any], None]] = {
    "NONE": lambda builder, _: builder.push(None),
    "NEWTRUE": lambda builder, _: builder.push(True),
    "NEWFALSE": lambda builder, _: builder.push(False),
    "EMPTY_DICT": lambda builder, _: builder.push({}),
    "EMPTY_LIST": lambda builder, _: builder.push([]),
    "EMPTY_TUPLE": lambda builder, _: builder.push(()),
    "MARK": _Builder.mark,
    "TUPLE": lambda builder, _: builder.push(tuple(builder.pop_marked())),
    "LIST": lambda builder, _: builder.push(builder.pop_marked()),
    "DICT": lambda builder, _: builder.push_dict(builder.pop_marked()),
    "TUPLE1": lambda builder, _: builder.push(builder.pop(1)),
    "TUPLE2": lambda builder, _: builder.push(builder.pop(2)),
    "TUPLE3": lambda builder, _: builder.push(builder.pop(3)),
    "APPEND": lambda builder, _: builder.extend(list(builder.pop(1))),
    "APPENDS": lambda builder, _: builder.extend(builder.pop_marked()),
    "SETITEM": lambda builder, _: builder.update(list(builder.pop(2))),
    "SETITEMS": lambda builder, _: builder.update(builder.pop_marked()),
    **dict.fromkeys(("MEMOIZE", "PUT", "BINPUT", "LONG_BINPUT"), _Builder.memoize),
    **dict.fromkeys(("GET", "BINGET", "LONG_BINGET"), _Builder.recall),
    "GLOBAL": lambda builder, name: builder.push(_Name(name)),
    "STACK_GLOBAL": lambda builder, _: builder.push(_Name(" ".join(map(str, builder.pop(2))))),
    "REDUCE": _Builder.call,
    "BUILD": _Builder.set_state,
}
