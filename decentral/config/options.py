"""The `algorithm:` section of each method, built from the fields of its class.

`every: Annotated[int, Field(ge=1)] = 1`, with a docstring below it, declares an option for files, `wrap` and Python.
"""

import ast
import dataclasses
import sys
from collections.abc import Callable
from functools import cache
from inspect import cleandoc, getsource
from itertools import pairwise
from threading import Lock
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, TypeVar, get_args, get_type_hints

from pydantic import ConfigDict, Field, GetCoreSchemaHandler, GetJsonSchemaHandler, TypeAdapter, create_model
from pydantic.json_schema import JsonSchemaValue
from pydantic_core import CoreSchema, core_schema

from decentral.config.registry import class_of
from decentral.config.section import Section

T = TypeVar("T")
S = TypeVar("S", bound=Section)
_INTERNAL = object()
Internal = Annotated[T, _INTERNAL]
"""Type of a field that is not an option, such as `Internal[int]`: set by the runtime, or inherited and unused."""

REQUIRED = object()
"""Marker of an option that is required in an experiment file, although the class has a default."""


@dataclasses.dataclass(frozen=True)
class InFile:
    """Marker of an option with another type in an experiment file, such as a section for an object."""

    form: Any

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        return handler.generate_schema(self.form)


class MethodSection(Section):
    """The section of a method or a mixer. Its other fields are the options that their class declares."""

    # The options' descriptions are given; pydantic would search the source of every calling function for them.
    model_config = ConfigDict(use_attribute_docstrings=False, defer_build=False)

    method: ClassVar[type[Any]]
    name: str

    @property
    def centralized(self) -> bool:
        """True if all nodes communicate in every round."""
        return bool(self.method.centralized)

    @property
    def has_topology(self) -> bool:
        """True if the method uses the section `topology`."""
        return not self.method.centralized or bool(self.method.sums_along_trees)

    @property
    def needs_real_processes(self) -> bool:
        """True if no simulator can run the method."""
        return bool(self.method.needs_real_processes)

    @property
    def mixing_class(self) -> type[Any]:
        """The class of the mixer, if the section names a built-in one, or else that of the method."""
        mixer = getattr(self, "mixer", None)
        return (mixer if isinstance(mixer, MethodSection) else self).method

    @property
    def is_asynchronous(self) -> bool:
        """True if the nodes have no common rounds, by the method or by its mixer, and no fixed `schedule`."""
        return bool(self.mixing_class.is_asynchronous) and getattr(self, "schedule", None) is None

    if TYPE_CHECKING:

        def __getattr__(self, option: str) -> Any: ...


@dataclasses.dataclass(frozen=True)
class Registered:
    """Placeholder for the section of a registered class, whose module is imported only if a section has its name."""

    name: str
    build: Callable[[str], type[Section]]

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        return core_schema.no_info_plain_validator_function(lambda raw: self.build(self.name).model_validate(raw))

    def __get_pydantic_json_schema__(self, schema: CoreSchema, handler: GetJsonSchemaHandler) -> JsonSchemaValue:
        # With `definitions`, the schema has each section once, and references to it wherever a method is allowed.
        return handler(core_schema.definitions_schema(self.build(self.name).__pydantic_core_schema__, []))


@cache
def method_section(name: str) -> type[MethodSection]:
    """Build the section of a method or a mixer from its class."""
    method = class_of(name)
    section = derive_section(name, method, MethodSection, "decentral.config")
    section.method = method
    return section


def derive_section(name: str, kind: type[Any], base: type[S], module: str) -> type[S]:
    """Build a section whose options are the fields of a dataclass.

    Args:
        module: where pickle finds the section, as an attribute with the name of the class.
    """
    types, texts = get_type_hints(kind, include_extras=True), _texts(kind)
    options: dict[str, Any] = {"name": (Literal[name], ...)} | {
        field.name: _option(field, types[field.name], texts.get(field.name))
        for field in dataclasses.fields(kind)
        if _INTERNAL not in get_args(types[field.name])
    }
    return create_model(kind.__name__, __base__=base, __module__=module, __doc__=kind.__doc__, **options)


def _option(field: "dataclasses.Field[Any]", kind: Any, text: str | None) -> tuple[Any, Any]:
    """Convert a field of a method's class to a field of its section: the type, and the default with the help text."""
    form = next((mark.form for mark in get_args(kind) if isinstance(mark, InFile)), None)
    default = field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
    if default is dataclasses.MISSING or REQUIRED in get_args(kind):
        default = ...
    elif form is not None:
        default = TypeAdapter(form).validate_python(default)
    return form or kind, Field(default, description=text)


def _texts(method: type[Any]) -> dict[str, str]:
    """Return the docstrings below the fields of a dataclass and its base classes."""
    declaring = [kind for kind in reversed(method.__mro__) if dataclasses.is_dataclass(kind)]
    return {name: text for kind in declaring for name, text in _own_texts(kind).items()}


PARSER_LOCK = Lock()
"""Held while source code is parsed: in Python 3.11, `ast.parse` may raise a SystemError if two threads call it."""


@cache
def _own_texts(kind: type[Any]) -> dict[str, str]:
    with PARSER_LOCK:
        module = ast.parse(getsource(sys.modules[kind.__module__]))
    classes = {each.name: each.body for each in module.body if isinstance(each, ast.ClassDef)}
    return {
        statement.target.id: cleandoc(below.value.value)
        for statement, below in pairwise(classes[kind.__name__])
        if isinstance(statement, ast.AnnAssign) and isinstance(statement.target, ast.Name)
        if isinstance(below, ast.Expr) and isinstance(below.value, ast.Constant) and isinstance(below.value.value, str)
    }
