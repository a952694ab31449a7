"""Import and call functions from outside the package, and check their options.

Used for `build(nodes, *, ...)` of topologies, `module:function` of users, and torch.optim classes.
"""

import inspect
import sys
from collections.abc import Callable, Iterable, Mapping
from dataclasses import is_dataclass
from difflib import get_close_matches
from functools import lru_cache
from hashlib import sha256
from importlib import import_module
from pathlib import Path
from sysconfig import get_path
from types import ModuleType
from typing import Any

from pydantic import ConfigDict, Field, ValidationError, create_model

from decentral.config import KeyPath
from decentral.config.missing_packages import describe_missing_package
from decentral.config.signatures import read_signature
from decentral.config.user_errors import describe_error as describe_error
from decentral.config.user_errors import is_installed
from decentral.config.values import Unquoted, format_value
from decentral.errors import ConfigError, suggest_name


def import_function(name: str, folder: Path, at: KeyPath) -> Callable[..., Any]:
    """Import the function `module:function` from `folder`, the current folder or the environment.

    Raises:
        ConfigError: the module or function does not exist, or the import fails.
    """
    module_name, _, function_name = name.partition(":")
    allow_imports(folder)
    try:
        module = import_module(module_name)
    except ModuleNotFoundError as error:
        if error.name is None or not f"{module_name}.".startswith(f"{error.name}."):
            raise ConfigError(f"{module_name} failed on import: {describe_error(error)}", at) from error
        raise ConfigError(_describe_missing_module(module_name, function_name, folder), at) from error
    except (Exception, SystemExit) as error:
        raise ConfigError(f"{module_name} failed on import: {describe_error(error)}", at) from error
    _check_namesake(module_name.partition(".")[0], folder, at)
    return get_function(module, function_name, at)


def _describe_missing_module(name: str, function: str, folder: Path) -> str:
    if name.endswith(".py"):
        return f"no module {name!r}; write {name.removesuffix('.py')}:{function}"
    if advice := describe_missing_package(name):
        return advice
    folders = " or ".join(dict.fromkeys((str(folder.resolve()), str(Path.cwd()))))
    file = f"{name.replace('.', '/')}.py"
    return f"no module {name!r} in {folders} or on the Python path; put {file} beside the experiment"


def allow_imports(folder: Path) -> None:
    """Let the user's code import what is in `folder` and in the current one."""
    for path in (str(Path.cwd()), str(folder.resolve())):
        if path not in sys.path:
            sys.path.insert(0, path)


def _check_namesake(name: str, folder: Path, at: KeyPath) -> None:
    """Raise ConfigError if an installed module, such as Python's own `types`, hides the user's file of that name."""
    files = [(parent / f"{name}.py").resolve() for parent in (folder, Path.cwd())]
    file = next((file for file in files if file.is_file()), None)
    source = getattr(sys.modules[name], "__file__", None)
    found = None if source is None else Path(source).resolve()
    if file is None or file == found:
        return
    installed = (Path(get_path(kind)).resolve() for kind in ("stdlib", "purelib", "platlib"))
    if found is None or any(found.is_relative_to(parent) for parent in installed):
        raise ConfigError(f"{name} is also the name of an installed module, which hides {file}; rename your file", at)


def digest_user_files(folder: Path, further: Iterable[Path] = ()) -> dict[str, str]:
    """Return the SHA-256 of the user's own source files, by their paths relative to the experiment.

    These are the imported modules in `folder` or the current one, which include what the user's modules import, and
    `further` files, which were executed without being imported.
    """
    bases = [folder.resolve(), Path.cwd()]
    below = tuple(f"{base}/" for base in bases)
    files = [path.resolve() for path in further]
    for name, module in sys.modules.copy().items():  # another thread may import meanwhile
        source = getattr(module, "__file__", None) or ""
        is_local = source.startswith(below) and not is_installed(source)
        if is_local and name.partition(".")[0] not in ("decentral", "__main__"):
            files.append(Path(source))
    digests = {}
    for file in filter(Path.is_file, files):
        base = next((base for base in bases if file.is_relative_to(base)), None)
        state = file.stat()
        digests[str(file if base is None else file.relative_to(base))] = _digest(file, state.st_mtime_ns, state.st_size)
    return digests


@lru_cache(maxsize=4096)
def _digest(file: Path, modified_ns: int, size: int) -> str:  # noqa: ARG001  a changed file is read again
    """Return the SHA-256 of a file: each run of a process needs those of all modules."""
    return sha256(file.read_bytes()).hexdigest()


def get_function(module: ModuleType, name: str, at: KeyPath) -> Callable[..., Any]:
    """Return the function of a module by name."""
    function = getattr(module, name, None)
    if not callable(function):
        public = {key: value for key, value in vars(module).items() if callable(value) and not key.startswith("_")}
        own = [key for key, value in public.items() if getattr(value, "__module__", None) == module.__name__]
        if function is not None:
            raise ConfigError(f"{module.__name__}:{name} is {_describe_type(function)}; a function is required", at)
        raise ConfigError(
            f"{module.__name__} has no function {name!r}{suggest_name(name, own or public, loosely=True)}", at
        )
    return function  # type: ignore[no-any-return]


def _describe_type(value: object) -> str:
    name = type(value).__name__
    return f"{'an' if name[0] in 'aeiouAEIO' else 'a'} {name}"


def validate_options(
    function: Callable[..., Any], options: Mapping[str, Any], at: KeyPath, positional: int = 0
) -> dict[str, Any]:
    """Check and convert options by a function's parameters (names and annotated types) after the `positional` first.

    Raises:
        ConfigError: an option is unknown, missing or of the wrong type; the error is located at `at` plus its key.
    """
    parameters = _optional_parameters(function, positional, at)
    for key in options:
        if key not in parameters:
            if isinstance(function, type) and is_dataclass(function) and hasattr(function, key):
                remedy = "give it a type, and write @dataclass(frozen=True, kw_only=True) above the class"
                raise ConfigError(f"{key} is not an option of {function.__name__} yet; {remedy}", (*at, key))
            hint = suggest_name(key, parameters, loosely=True) or "; it takes no options"
            raise ConfigError(f"unknown key{hint}", (*at, key))
    keys = [key for key, parameter in parameters.items() if key in options or parameter.default is parameter.empty]
    if not keys:
        return {}
    fields: dict[str, Any] = {}
    for number, key in enumerate(keys):
        parameter = parameters[key]
        # Only given options need their types, of which pydantic 2.10 cannot describe all, such as a Topology.
        untyped = key not in options or parameter.annotation is parameter.empty or isinstance(parameter.annotation, str)
        # Fields are numbered because pydantic rejects some option names, such as `copy` or `_depth`.
        fields[f"option_{number}"] = (Any if untyped else parameter.annotation, Field(alias=key))
    model = create_model("Options", __config__=ConfigDict(arbitrary_types_allowed=True), **fields)
    try:
        checked = model.model_validate(dict(options))
    except ValidationError as error:
        first = error.errors()[0]
        found = "" if first["type"] == "missing" else f", found {first['input']!r}"
        raise ConfigError(f"{first['msg']}{found}", (*at, str(first["loc"][0]))) from error
    given = {key: getattr(checked, field) for field, key in zip(fields, keys, strict=True)}
    for key, value in given.items():
        if isinstance(options[key], bool) and _is_number(value):  # pydantic takes true for 1
            raise ConfigError(f"found {format_value(options[key])}; required: a number", (*at, key))
    return {key: _resolve_unquoted(value, parameters[key].default, (*at, key)) for key, value in given.items()}


def _resolve_unquoted(value: Any, default: Any, at: KeyPath) -> Any:
    """Convert unquoted words such as `no` to the type of a parameter's default; pydantic does so for annotated ones.

    Raises:
        ConfigError: the default does not show whether the text or the constant is meant.
    """
    if isinstance(value, list):
        return [_resolve_unquoted(item, inspect.Parameter.empty, (*at, index)) for index, item in enumerate(value)]
    if isinstance(value, dict):
        return {key: _resolve_unquoted(item, inspect.Parameter.empty, (*at, key)) for key, item in value.items()}
    if not isinstance(value, Unquoted):
        if isinstance(default, bool) and isinstance(value, str) and (meant := _suggest_boolean(value)):
            raise ConfigError(f"found {value!r}; did you mean {meant}?", at)
        if isinstance(value, bool) and _is_number(default) and not (isinstance(default, int) and default in (0, 1)):
            raise ConfigError(f"found {format_value(value)}; required: a number", at)  # dropout=True drops everything
        return value
    meaning = value.meaning
    if isinstance(default, str) or (len(value) == 1 and not isinstance(default, bool)):  # `y` may name a column
        return str(value)
    if type(meaning) is type(default) or (_is_number(meaning) and _is_number(default)):
        return meaning
    raise ConfigError(f"found {value}, which is text; write {value.spelling}, or {str(value)!r} if text is meant", at)


def _suggest_boolean(value: str) -> str | None:
    """Return `true` or `false` if the text resembles one of them: Python would treat any text as true."""
    return next(iter(get_close_matches(value.lower(), ("true", "false"), n=1, cutoff=0.75)), None)


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


def _optional_parameters(function: Callable[..., Any], positional: int, at: KeyPath) -> dict[str, inspect.Parameter]:
    try:
        signature = inspect.signature(function, eval_str=True)
    except (NameError, AttributeError, TypeError, SyntaxError):  # annotations that cannot be resolved are not checked
        signature = read_signature(function)
    except ValueError as error:
        raise ConfigError(f"{error}: options cannot be checked; call it from a function of your own", at) from error
    named = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
    parameters = list(signature.parameters.items())[positional:]
    return {key: value for key, value in parameters if value.kind in named}


def call_user_function(function: Callable[..., Any], *arguments: Any, options: Mapping[str, Any], at: KeyPath) -> Any:
    """Call `function(*arguments, **options)`.

    Raises:
        ConfigError: the function raised an exception; the message is one line with its file and line number.
    """
    try:
        return function(*arguments, **options)
    except ConfigError:
        raise
    except (Exception, SystemExit) as error:
        name = getattr(function, "__qualname__", type(function).__qualname__)
        raise ConfigError(f"{function.__module__}.{name} failed: {describe_error(error)}", at) from error
