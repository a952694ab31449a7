"""Describes a method with all its options as text, and compares the text of a saved state with the current method.

    Choco(compression=TopK(name='top-k', fraction=0.1), consensus_step=0.3, every=1) on ring of 4, 4 edges

A saved state holds such a text, so that it is not loaded into another method. Texts are compared option by option. An
option that the saved text lacks is taken to have its default, so an option of a later release invalidates no state.
"""

import re
from ast import literal_eval
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import MISSING, fields, is_dataclass
from typing import Any, NamedTuple

from pydantic import BaseModel

from decentral.config.earlier_defaults import list_implied_options, list_kept_options
from decentral.config.options import PARSER_LOCK
from decentral.interface.algorithm import Algorithm

_TOKENS = re.compile(r"""'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*"|.""", re.DOTALL)
"""A whole quoted string, or any single character."""
_ADDRESS = re.compile(r" at 0x[0-9a-f]+")
"""The memory address in the `repr` of a function or an object, which differs from process to process."""


class Difference(NamedTuple):
    """An option whose value in a saved description differs from its value in the current method."""

    key: str  # such as "algorithm.compression.fraction"
    saved: str
    required: str


class _Call(NamedTuple):
    """The parts of a text of the form `name(option=text, ...) rest`."""

    name: str
    options: dict[str, str]
    rest: str


def describe_algorithm(algorithm: Algorithm) -> str:
    """Describe an algorithm with its options, as `DSGD(order='adapt-then-combine', every=1)`."""
    hidden = {"local", "parts", *(field.name for field in fields(algorithm) if not field.repr)}
    options = (f"{key}={_describe(value)}" for key, value in vars(algorithm).items() if key not in hidden)
    return f"{type(algorithm).__name__}({', '.join(options)})"


def find_difference(saved: str, description: str, method: object) -> Difference | None:
    """Return the first difference between a saved description and the current one; None if they mean the same.

    Args:
        saved: the description in the saved state.
        description: the current description of `method` and its topology.
        method: an algorithm, the options of `ddp`, or None for training without messages.
    """
    saved_call = _parse(saved)
    current_call = _parse(description)
    if saved_call.name != current_call.name:
        return Difference("algorithm", saved_call.name, current_call.name)
    if method is not None:
        implied = {key: repr(value) for key, value in list_implied_options(read_options(saved)).items()}
        kept = {key: repr(getattr(method, key)) for key in find_kept_options(saved, method)}
        difference = next(_compare_options(saved_call.options | implied | kept, method, "algorithm"), None)
        if difference is not None:
            return difference
    if saved_call.rest != current_call.rest:
        return Difference("topology", saved_call.rest.removeprefix(" on "), current_call.rest.removeprefix(" on "))
    return None


def find_kept_options(saved: str, method: object) -> dict[str, Any]:
    """Return the options that `method` leaves unset, and takes over from the saved description of an earlier run."""
    options = read_options(saved)
    if options["name"] != type(method).__name__:
        return {}
    return list_kept_options(vars(method) | {"name": options["name"]}, options)


def read_options(description: str) -> dict[str, Any]:
    """Return the options of a description, and its class as `name`; an option that is no Python literal stays text."""
    call = _parse(description)
    options: dict[str, Any] = dict(call.options)
    for key, text in call.options.items():
        with PARSER_LOCK, suppress(ValueError, SyntaxError):
            options[key] = literal_eval(text)
    return options | {"name": call.name}


def _compare_options(saved: dict[str, str], value: Any, key: str) -> Iterator[Difference]:
    """Yield the differences between saved options and the options of `value`, whose key path is `key`.

    `value` is an algorithm, a section of the configuration or another dataclass.
    """
    defaults = _list_defaults(value)
    for name, text in saved.items():
        if hasattr(value, name):
            yield from _compare(text, getattr(value, name), f"{key}.{name}")
        elif not name.startswith("_"):  # that was no option, but a value which an earlier release had cached
            yield Difference(f"{key}.{name}", text, "a release that has this option")
    for name, default in defaults.items():
        if name not in saved and default is not MISSING:
            yield from _compare(_describe(default), getattr(value, name), f"{key}.{name}")


def _compare(saved: str, value: object, key: str) -> Iterator[Difference]:
    """Yield the differences between the saved text of the option `key` and its current `value`."""
    if _is_same(saved, value):
        return
    call = _parse(saved)
    name = getattr(value, "name", None)
    if isinstance(value, BaseModel) and saved == repr(name):  # a section that was given by its name alone
        yield from _compare_options({}, value, key)
    elif call.name == type(value).__name__ and _list_defaults(value):
        yield from _compare_options(call.options, value, key)
    elif call.options != {"name": repr(value)}:  # a saved section with only a name equals that name
        yield Difference(key, saved, _describe(value))


def _is_same(saved: str, value: object) -> bool:
    """Return whether a saved text stands for `value`, as a Python literal or as its description."""
    if isinstance(value, str) and saved == value:  # `PlainMethod` writes a word without quotes
        return True
    with PARSER_LOCK, suppress(ValueError, SyntaxError, RuntimeError):  # the text is no literal, or the value an array
        if literal_eval(saved) == value:
            return True
    return _ADDRESS.sub("", saved) == _ADDRESS.sub("", _describe(value))


def _describe(value: object) -> str:
    return describe_algorithm(value) if isinstance(value, Algorithm) else repr(value)


def _list_defaults(value: object) -> dict[str, object]:
    """Return the default of each option of a section or a dataclass; MISSING for those that have none."""
    if isinstance(value, BaseModel):
        return {
            name: MISSING if field.is_required() else field.get_default(call_default_factory=True)
            for name, field in type(value).model_fields.items()
        }
    if is_dataclass(value):
        return {
            field.name: field.default if field.default_factory is MISSING else field.default_factory()
            for field in fields(value)
        }
    return {}


def _parse(text: str) -> _Call:
    """Split a description into its name, the options within its first parentheses, and the rest."""
    name, _, inside = text.partition("(")
    parts = [""]
    depth = 0
    rest = ""
    for match in _TOKENS.finditer(inside):
        token = match.group()
        if token in "([{":
            depth += 1
        elif token in ")]}":
            depth -= 1
        if depth < 0:
            rest = inside[match.end() :]
            break
        if token == "," and depth == 0:
            parts.append("")
        else:
            parts[-1] += token
    options = (part.strip().partition("=") for part in parts if part)
    return _Call(name, {option: value for option, _, value in options}, rest)
