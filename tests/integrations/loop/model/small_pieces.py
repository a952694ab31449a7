"""Make the pieces of a model small."""

import pytest

from decentral.runtime import pieces


def make_small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pieces, "LARGE_BYTES", 64)
    monkeypatch.setattr(pieces, "PIECE_BYTES", 40)
