"""Base classes of the sections of an experiment file, with or without further keys as options."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, ClassVar, Self

from pydantic import BaseModel, BeforeValidator, ConfigDict, Discriminator, Field, PrivateAttr

from decentral.errors import ConfigError

KeyPath = tuple[str | int, ...]

OWN_CODE = "module:function"
OWN_CODE_PATTERN = r"^[A-Za-z_][\w.]*:[A-Za-z_]\w*$"
"""The tag of a section that names the user's own code."""

TABLE_FILE, DATA_FOLDER = "./table.csv", "./folder"
"""The tags of sections that name a file or a folder by its path."""

PRETRAINED = "owner/model"
"""The tag of a section that names a model of Hugging Face, or its folder."""

SECTION_LIST = "[section, ...]"
"""The tag of a list of sections in place of one."""

UNNAMED_TAGS = (OWN_CODE, TABLE_FILE, DATA_FOLDER, PRETRAINED, SECTION_LIST)
"""Tags that are no names, but forms of them."""


class Section(BaseModel):
    """A mapping of the experiment file. Error messages show its `path` there."""

    # Sections are validated as parts of an experiment, so few need a validator of their own.
    model_config = ConfigDict(
        extra="forbid", frozen=True, use_attribute_docstrings=True, allow_inf_nan=False, defer_build=True
    )
    _path: KeyPath = PrivateAttr(default=())
    _predates_checks: bool = PrivateAttr(default=False)

    @property
    def path(self) -> KeyPath:
        return self._path

    @property
    def predates_checks(self) -> bool:
        """Whether the section is of a stored run of release 0.5 or earlier, whose inputs are accepted as they were."""
        return self._predates_checks

    def as_predating_checks(self) -> Self:
        """Return a copy for a stored run of release 0.5 or earlier, with the defaults that such a run had."""
        section = self.model_copy()
        section._predates_checks = True
        return section


class OpenSection(Section):
    """A section whose further keys are options of the class, function or graph that it names."""

    model_config = ConfigDict(extra="allow")

    @property
    def options(self) -> dict[str, Any]:
        return dict(self.model_extra or {})


def _expand_name(raw: Any) -> Any:
    return {"name": raw} if isinstance(raw, str) else raw


def name_code(code: Any) -> str:
    """Return `module:name` of a function or a class.

    Raises:
        ConfigError: it has no name by which it can be imported.
    """
    module = getattr(code, "__module__", None)
    name = getattr(code, "__qualname__", "")
    if module is None or not name.isidentifier():
        raise ConfigError(f"found {code!r}; required: a function or class at the top level of a module or notebook")
    return f"{module}:{name}"


def _expand_code(raw: Any) -> Any:
    section = dict(raw) if isinstance(raw, Mapping) else {"name": raw}
    return section | {"name": name_code(section["name"])} if callable(section.get("name")) else raw


def get_tag(raw: Any) -> str | None:
    """Return the name that selects a section in a union; OWN_CODE for the user's own code."""
    name = raw.get("name") if isinstance(raw, dict) else getattr(raw, "name", None)
    return OWN_CODE if isinstance(name, str) and ":" in name else name


NameShorthand = BeforeValidator(_expand_name)
"""Validator that reads a plain string as a section's name."""

CodeShorthand = BeforeValidator(_expand_code)
"""Validator that takes a function or a class in place of its `module:name`."""

ByName = Discriminator("name")
"""Selects a section of a union by its `name`. A union that also takes own code or paths needs tags, and `get_tag`."""


class OwnCode(OpenSection):
    """Your own function or class, as `module:function`; other keys are its keyword arguments."""

    centralized: ClassVar[bool] = False
    has_topology: ClassVar[bool] = True
    needs_real_processes: ClassVar[bool] = False

    name: str = Field(pattern=OWN_CODE_PATTERN)
    """`module:function`, importable from the experiment's folder or the current one."""

    if TYPE_CHECKING:

        def __getattr__(self, option: str) -> Any: ...


def list_own_parts(method: object) -> list[str]:
    """Return which of the options `mixer` and `compression` of a method or its section name the user's own code."""
    return [key for key in ("mixer", "compression") if isinstance(getattr(method, key, None), OwnCode)]
