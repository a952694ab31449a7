"""Every public function has an example in its docstring, which runs after the lines that the API's page names."""

import ast
import doctest
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest

from docs.generators import api_page
from tests.integrations.loop.conftest import without_launcher  # noqa: F401

DEFINITIONS = {
    each.name: (module, each) for path in api_page.PUBLIC for module, _, each in api_page.list_definitions(path)
}
EXAMPLES = {name: text for name, (_, each) in DEFINITIONS.items() if ">>>" in (text := ast.get_docstring(each) or "")}
SLOW = {"train", "wrap_trainer", "wrap_accelerator", "GossipStrategy"}


def choose_marks(name: str) -> list[pytest.MarkDecorator]:
    if name == "train":
        return [pytest.mark.long, pytest.mark.processes]
    if name == "load_encoding":  # a run says how it has read a table
        return [pytest.mark.filterwarnings("ignore:./patients.csv", "ignore:targets of ./patients.csv")]
    if name == "wrap_accelerator":  # its method says how it changes the optimizer
        return [pytest.mark.long, pytest.mark.filterwarnings("ignore:Streaming steps SGD")]
    return [pytest.mark.long] if name in SLOW else []


def test_every_function_has_an_example() -> None:
    functions = {name for name, (_, each) in DEFINITIONS.items() if isinstance(each, ast.FunctionDef)}
    assert functions - EXAMPLES.keys() == set()


@pytest.mark.usefixtures("without_launcher")
@pytest.mark.filterwarnings("ignore:The `srun` command is available")  # Lightning says so wherever Slurm is installed
@pytest.mark.parametrize("name", [pytest.param(name, marks=choose_marks(name)) for name in EXAMPLES])
def test_an_example_runs(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    module = DEFINITIONS[name][0]
    if name in SLOW - {"train"} and find_spec(extra := module.rpartition(".")[2]) is None:
        pytest.skip(f"needs {extra}")
    monkeypatch.chdir(tmp_path)
    names = dict(vars(import_module(module)))
    is_wrapped = "decentral.init(" not in EXAMPLES[name] and name not in SLOW
    exec(api_page.SETUP + api_page.WRAPPING * is_wrapped, names)
    assert (
        doctest.DocTestRunner().run(doctest.DocTestParser().get_doctest(EXAMPLES[name], names, name, None, 0)).failed
        == 0
    )
