"""Fixtures that the laws share with the tests of `wrap`."""

from tests.wrapping.conftest import _short_pauses, _untrimmed_heap, looks_often  # noqa: F401
