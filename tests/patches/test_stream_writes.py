"""`print` and `logging` still call the replaced `write` of a stream."""

import logging
from pathlib import Path

import pytest

from decentral.errors import MissingEnvironmentError
from decentral.patches.stream_writes import observe_writes


def test_text_is_observed_also_from_a_handler_that_had_the_stream_before(tmp_path: Path) -> None:
    pieces: list[str] = []
    with (tmp_path / "output").open("w") as stream:
        handler = logging.StreamHandler(stream)
        observe_writes(stream, pieces.append)
        print("printed", file=stream)
        handler.emit(logging.makeLogRecord({"msg": "logged"}))
    assert "".join(pieces) == (tmp_path / "output").read_text() == "printed\nlogged\n"


def test_a_stream_that_cannot_be_changed_is_an_error() -> None:
    class Closed:
        __slots__ = ()

        def write(self, text: str) -> int:
            return len(text)

    with pytest.raises(MissingEnvironmentError, match="stream of class Closed"):
        observe_writes(Closed(), print)
