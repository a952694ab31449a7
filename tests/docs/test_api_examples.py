"""Every public function has an example in its docstring, which runs after the lines that the API's page names."""

import ast
import doctest
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch

from docs.generators import api_page
from tests.integrations.loop.conftest import without_launcher  # noqa: F401

DEFINITIONS = {
    (module, each.name): each for path in api_page.PUBLIC for module, _, each in api_page.list_definitions(path)
}
EXAMPLES = {key: text for key, each in DEFINITIONS.items() if ">>>" in (text := ast.get_docstring(each) or "")}
PACKAGES = {"wrap_trainer": "transformers", "wrap_accelerator": "accelerate", "GossipStrategy": "lightning"}
SLOW = {"train", *PACKAGES}


def choose_marks(name: str) -> list[pytest.MarkDecorator]:
    if name == "train":
        return [pytest.mark.long, pytest.mark.processes]
    if name == "load_encoding":  # a run says how it has read a table
        return [pytest.mark.filterwarnings("ignore:./patients.csv", "ignore:targets of ./patients.csv")]
    return [pytest.mark.long] if name in SLOW else []


def test_every_function_has_an_example() -> None:
    functions = {key for key, each in DEFINITIONS.items() if isinstance(each, ast.FunctionDef)}
    assert functions - EXAMPLES.keys() == set()


@pytest.mark.usefixtures("without_launcher")
@pytest.mark.filterwarnings("ignore:The `srun` command is available")  # Lightning says so wherever Slurm is installed
@pytest.mark.parametrize(("module", "name"), [pytest.param(*key, marks=choose_marks(key[1])) for key in EXAMPLES])
def test_an_example_runs(module: str, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if name in PACKAGES and find_spec(PACKAGES[name]) is None:
        pytest.skip(f"needs {PACKAGES[name]}")
    if name == "register_hsdp_hook" and torch.__version__ < "2.16":
        pytest.skip("needs torch 2.16")
    example = EXAMPLES[module, name]
    monkeypatch.chdir(tmp_path)
    names = dict(vars(import_module(module)))
    is_wrapped = "decentral.init(" not in example and name not in SLOW
    exec(api_page.SETUP + api_page.WRAPPING * is_wrapped, names)
    test = doctest.DocTestParser().get_doctest(example, names, name, None, 0)
    assert doctest.DocTestRunner().run(test).failed == 0
