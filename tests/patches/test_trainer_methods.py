"""Methods of one object are replaced, and the Trainer of transformers still calls the private ones among them."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path

import pytest

from decentral.errors import MissingEnvironmentError
from decentral.patches.trainer_methods import run_within, wrap_method


class Doubler:
    def double(self, number: int) -> int:
        return 2 * number


def read_source(package: str, file: str) -> str:
    """Importing the Trainer would take several seconds."""
    return Path(find_spec(package).origin).with_name(file).read_text(encoding="utf-8")


def test_only_the_given_object_changes() -> None:
    events = []

    @contextmanager
    def record(number: int) -> Iterator[None]:
        events.append(number)
        yield
        events.append("end")

    doubler = Doubler()
    run_within(doubler, "double", record)
    wrap_method(doubler, "double", lambda double, number: double(number) + 1)
    assert (doubler.double(3), Doubler().double(3), events) == (7, 6, [3, "end"])


def test_a_missing_method_is_an_error() -> None:
    with pytest.raises(MissingEnvironmentError, match=r"Doubler\.triple"):
        wrap_method(Doubler(), "triple", print)


def test_the_trainer_has_and_calls_the_private_methods_that_the_integration_names() -> None:
    sources = [read_source("decentral.integrations", "transformers.py")]
    sources.append(read_source("decentral.integrations.trainers", "own_pace.py"))
    names = set(re.findall(r'"(_[a-z]\w+)"', "".join(sources)))
    trainer = read_source("transformers", "trainer.py")
    assert {"_save_checkpoint", "_get_train_sampler", "_get_output_dir"} <= names
    assert not [name for name in names if f"def {name}(" not in trainer or f"self.{name}" not in trainer]
