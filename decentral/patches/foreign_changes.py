"""The error and the warning by which a patch reports that another package is not as the patch expects."""

import warnings
from types import ModuleType
from typing import Any

from decentral.errors import MissingEnvironmentError, find_stack_level

_ADVICE = "install a version of that package that is not newer than this release of decentral"


def require_attribute(owner: object, name: str, purpose: str) -> Any:
    """Return an attribute of a foreign object, class or module, without which a patch cannot work.

    Args:
        purpose: completes the message "which decentral needs to ...".

    Raises:
        MissingEnvironmentError: the owner has no such attribute.
    """
    try:
        return getattr(owner, name)
    except AttributeError as error:
        raise MissingEnvironmentError(
            f"found no `{_name_owner(owner)}.{name}`, which decentral needs to {purpose}; {_ADVICE}"
        ) from error


def warn_of_change(missing: str, consequence: str) -> None:
    """Warn that a patch does not find something in another package, and that the program goes on without the patch.

    Args:
        missing: the full name of what was not found.
        consequence: completes the message "so ...".
    """
    warnings.warn(f"found no `{missing}`, so {consequence}; {_ADVICE}", stacklevel=find_stack_level())


def _name_owner(owner: object) -> str:
    """Return the full name of a module or a class; for any other object, the full name of its class."""
    if isinstance(owner, ModuleType):
        return owner.__name__
    kind = owner if isinstance(owner, type) else type(owner)
    return f"{kind.__module__}.{kind.__name__}"
