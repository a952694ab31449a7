"""Fixtures that the laws share with the tests of `wrap`."""

from tests.integrations.loop.conftest import _short_pauses, _untrimmed_heap, looks_often  # noqa: F401
