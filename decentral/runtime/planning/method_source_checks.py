"""Searches the source of a user's method for mistakes that Python accepts: unused results and misspelled attributes."""

import ast
import inspect
import textwrap
import warnings
from collections.abc import Iterable, Iterator
from dataclasses import fields
from difflib import get_close_matches
from types import FunctionType

from decentral.config.options import PARSER_LOCK
from decentral.config.signatures import list_annotated_names, read_signature
from decentral.errors import ConfigError, find_stack_level
from decentral.interface.algorithm import Algorithm
from decentral.topology.stochastic_matrices import MATRIX_KINDS

RETURNING_METHODS = ("mix", "all_reduce", "exchange", "exchange_each", "collect", "gather", "combine")
"""Methods of `Peer` that return a result and leave their arguments unchanged."""

NAME_SIMILARITY = 0.85
"""Similarity to a name of `Algorithm` above which another name is taken for a misspelling."""


def check_declarations(method: type[Algorithm]) -> None:
    """Warn about attributes that look like misspelled members of `Algorithm`, which would keep their defaults.

    Raises:
        ConfigError: `mixing` is not a kind of matrix, `step` is missing, or a function has other arguments than that of
            `Algorithm`.
    """
    _check_functions(method)
    if method.mixing not in MATRIX_KINDS:
        raise ConfigError(
            f"{method.__name__}.mixing is {method.mixing!r}; required: one of {', '.join(map(repr, MATRIX_KINDS))}"
        )
    user_classes = _list_own_classes(method)
    defined = _list_public_names(user_classes)
    known = _list_public_names(base for base in method.__mro__ if base not in user_classes)
    options = {option.name for option in fields(method)}
    for name in sorted(defined - known - options):
        for meant in get_close_matches(name, known - defined, n=1, cutoff=NAME_SIMILARITY):
            warnings.warn(
                f"{method.__name__} defines {name}, which only its own code uses; did you mean {meant!r}?",
                stacklevel=find_stack_level(),
            )


def _list_public_names(classes: Iterable[type]) -> set[str]:
    return {name for kind in classes for name in vars(kind) if not name.startswith("_")}


def _list_own_classes(method: type[Algorithm]) -> list[type[Algorithm]]:
    """Return the method's class and its base classes, as far as the user has written them."""
    bases = (base for base in method.__mro__ if issubclass(base, Algorithm))
    return [base for base in bases if not base.__module__.startswith("decentral.")]


def _check_functions(method: type[Algorithm]) -> None:
    """Raise ConfigError if `step` is missing, or a function cannot be called with the arguments that it gets."""
    name = method.__name__
    for missing in sorted(method.__abstractmethods__):
        similar = get_close_matches(missing, _list_public_names([method]), n=1)
        hint = f"; rename {similar[0]!r}?" if similar else ""
        raise ConfigError(f"{name} has no {missing}; required: `{_format_signature(missing)}`{hint}")
    parameters = read_signature(method.__init__).parameters.values()
    if not any(parameter.name == "local" or parameter.kind is parameter.VAR_KEYWORD for parameter in parameters):
        raise ConfigError(
            f"{name} has an __init__ without `local`; remove the __init__, and declare options as fields: `beta: float "
            "= 0.9`"
        )
    for function, own in inspect.getmembers(method, inspect.isfunction):
        expected = vars(Algorithm).get(function)
        if inspect.isfunction(expected) and not function.startswith("_") and not _takes_arguments_of(own, expected):
            found = f"{function}({', '.join(read_signature(own).parameters)})"
            raise ConfigError(f"{name} defines {found}; required: `{_format_signature(function)}`")


def _takes_arguments_of(own: FunctionType, expected: FunctionType) -> bool:
    """Return whether the user's function `own` accepts the arguments of `expected`, with none of them swapped."""
    arguments = [*read_signature(expected).parameters]
    try:
        read_signature(own).bind(*arguments)
    except TypeError:
        return False
    pairs = zip(read_signature(own).parameters, arguments, strict=False)
    return all(given == argument or given not in arguments for given, argument in pairs)


def _format_signature(name: str) -> str:
    """Format a method of `Algorithm` as its author writes it, such as `async def step(self, state, peer)`."""
    function = vars(Algorithm)[name]
    keyword = "async def" if inspect.iscoroutinefunction(function) else "def"
    return f"{keyword} {name}({', '.join(read_signature(function).parameters)})"


def find_undeclared_options(method: type[Algorithm]) -> dict[str, str]:
    """Find attributes of a class that may be meant as options but are none, with how to declare each."""
    remedies = {}
    for kind in _list_own_classes(method):
        annotated = list_annotated_names(kind)
        for name in [*annotated, *vars(kind)]:
            value = vars(kind).get(name)
            if name.startswith("_") or hasattr(Algorithm, name) or not isinstance(value, int | float | str | None):
                continue
            if name not in annotated:
                remedies[name] = f"give it a type: `{name}: {type(value).__name__} = {value!r}`"
            elif "__dataclass_fields__" not in vars(kind):
                remedies[name] = f"write @dataclass(frozen=True, kw_only=True) above class {kind.__name__}"
    return remedies


def warn_of_unused_results(method: type[Algorithm]) -> None:
    """Warn about statements such as `await peer.mix(x)`, which discard the mean and leave x unchanged."""
    for line, name in find_unused_results(method):
        remedy = "; `mix_` changes x in place" if name == "mix" else ""
        warnings.warn(
            f"{method.__name__}, line {line}: the result of peer.{name}(...) is not used, and its arguments are not "
            f"changed{remedy}",
            stacklevel=find_stack_level(),
        )


def find_unused_results(method: type[Algorithm]) -> Iterator[tuple[int, str]]:
    """Yield the line and name of each effect in a class whose result is discarded."""
    try:
        with PARSER_LOCK:
            lines, first = inspect.getsourcelines(method)
            tree = ast.parse(textwrap.dedent("".join(lines)))
    except (OSError, TypeError, SyntaxError, SystemError):  # no source, as in an interactive session; see PARSER_LOCK
        return
    for node in ast.walk(tree):
        match node:
            case ast.Expr(value=ast.Await(value=ast.Call(func=ast.Attribute(value=ast.Name("peer"), attr=name)))):
                if name in RETURNING_METHODS:
                    yield first + node.lineno - 1, name
