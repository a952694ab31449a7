"""Signatures and annotations of users' code, alike in all versions of Python.

From 3.14 on, annotations are evaluated when they are first read. They may therefore name what only a type checker
imports, and `inspect` then raises a NameError. Such annotations are read as text, as older versions have them.
"""

import inspect
import sys
from collections.abc import Callable
from typing import Any

if sys.version_info >= (3, 14):
    from annotationlib import Format, get_annotations


def read_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return a function's signature, with annotations as text if they cannot be evaluated."""
    try:
        return inspect.signature(function)
    except (NameError, AttributeError):
        if sys.version_info >= (3, 14):
            return inspect.signature(function, annotation_format=Format.STRING)
        raise


def list_annotated_names(kind: type) -> list[str]:
    """Return the attributes that a class itself annotates."""
    if sys.version_info >= (3, 14):
        return [*get_annotations(kind, format=Format.STRING)]
    return [*inspect.get_annotations(kind)]
