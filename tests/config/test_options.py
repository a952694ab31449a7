"""A method's options are declared once, by its class: files and Python have the same ones."""

import pickle
from pathlib import Path
from types import ModuleType

import pytest
from pydantic import ValidationError

from decentral import algorithms, config
from decentral.config.options import method_section
from decentral.config.registry import METHODS, class_of
from tests.algorithms.contract.runs import sgd
from tests.support.combinations import for_each

TOY = '''
from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

from decentral.interface.algorithm import Algorithm
from decentral.config.options import Internal


@dataclass(frozen=True, kw_only=True)
class Toy(Algorithm):
    """A toy."""

    every: Annotated[int, Field(ge=1)] = 3
    """tau: rounds between
    mixings."""
    seen: Internal[int] = 0

    async def step(self, state, peer): ...
'''


@for_each(name=METHODS)
def test_every_option_says_what_it_is_for(name: str) -> None:
    section = method_section(name)
    assert section.__doc__ == class_of(name).__doc__
    assert not [key for key, field in section.model_fields.items() if key != "name" and not field.description]


@for_each(name=["fedasync", "fedbuff", "fedfix"])
def test_a_file_and_python_have_the_same_default(name: str) -> None:
    needed = {"every_s": 0.5} if name == "fedfix" else {}
    assert class_of(name)(local=sgd(0.1), **needed).every == method_section(name)(name=name, **needed).every == 10


@for_each(name=METHODS)
def test_packages_have_each_method_by_the_name_of_its_class(name: str) -> None:
    kind = class_of(name)
    assert getattr(algorithms, kind.__name__) is kind
    assert pickle.loads(pickle.dumps(method_section(name))) is getattr(config, kind.__name__)


@pytest.mark.parametrize("package", [algorithms, config])
def test_packages_have_no_other_names(package: ModuleType) -> None:
    with pytest.raises(AttributeError, match="has no attribute 'Nonsense'"):
        _ = package.Nonsense


def test_families_have_their_methods_and_what_these_extend() -> None:
    families = [getattr(algorithms, family) for family in algorithms.FAMILIES]
    assert sorted(name for family in families for name in family) == sorted(METHODS.keys() - {"ddp", "tree-allreduce"})
    for family in ("Algorithm", "AsynchronousMethod", "HubMethod", "TokenMethod"):
        assert issubclass(getattr(algorithms, family), algorithms.Algorithm)


def test_a_new_method_is_a_file_and_a_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "toy_method.py").write_text(TOY)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(METHODS, "toy", "toy_method:Toy")
    section = method_section("toy")
    assert section(name="toy").model_dump() == {"name": "toy", "every": 3}
    assert section.model_fields["every"].description == "tau: rounds between\nmixings."
    for wrong in ({"every": 0}, {"seen": 1}, {"local": 1}):
        with pytest.raises(ValidationError):
            section(name="toy", **wrong)
    assert section(name="toy").method.label(section(name="toy"), "ring") == ["toy", "", "ring", "tau=3"]
