"""The manual: its generated page is current, its links lead somewhere, and its examples work."""

import ast
import re
import runpy
import warnings
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import nbformat
import pytest
import torch
from nbclient import NotebookClient

from decentral.config.loading import load_experiment
from decentral.config.reference import build_reference
from decentral.errors import Notice
from tests.docs import combinations

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *sorted((ROOT / "docs").glob("*.md"))]
every_page = pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)


def blocks(page: Path, language: str) -> list[str]:
    """The fenced code blocks of a language."""
    return re.findall(rf"^```{language}\n(.*?)^```", page.read_text(), re.DOTALL | re.MULTILINE)


def anchors(page: Path) -> set[str]:
    """What links may name: each heading in lower case, without punctuation, with dashes for spaces."""
    text = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)
    headings = re.findall(r"^#+ (.*)$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_the_page_of_all_keys_is_current() -> None:
    page = ROOT / "docs" / "experiment-file.md"
    assert page.read_text() == build_reference(), "run python -m decentral.config.reference > docs/experiment-file.md"


def test_the_tables_of_what_combines_are_current() -> None:
    assert combinations.PAGE.read_text() == combinations.build_page(), "run python -m tests.docs.combinations"


@every_page
def test_links_lead_somewhere(page: Path) -> None:
    for target in re.findall(r"\]\(([^)\s]+)\)", page.read_text()):
        if "://" in target:
            continue
        name, _, anchor = target.partition("#")
        other = (page.parent / name) if name else page
        assert other.exists(), f"{page.name} links to {target}"
        assert not anchor or anchor in anchors(other), f"{page.name} links to {target}"


@every_page
def test_programs_are_valid_and_import_what_there_is(page: Path) -> None:
    for program in blocks(page, "python"):
        for node in ast.walk(ast.parse(program)):
            if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith("decentral"):
                if "integrations" in node.module and find_spec(node.module.rpartition(".")[2]) is None:
                    continue  # of packages that need not be installed
                module = __import__(node.module, fromlist=[alias.name for alias in node.names])
                assert all(hasattr(module, alias.name) for alias in node.names), f"{page.name}: {ast.unparse(node)}"


@every_page
def test_whole_experiment_files_are_valid(page: Path, tmp_path: Path) -> None:
    """A block that is a whole file begins with its name."""
    for text in blocks(page, "yaml"):
        if (named := re.match(r"# (\w+\.yaml)", text)) and re.search(r"^nodes:", text, re.MULTILINE):
            (tmp_path / named[1]).write_text(text)
            load_experiment(tmp_path / named[1])


def test_files_that_decentral_new_writes_are_shown_as_they_are() -> None:
    shown = blocks(ROOT / "docs" / "own-code.md", "python")
    for name in ("my_graph.py", "my_method.py"):
        assert (ROOT / "launch" / "examples" / name).read_text() in shown


def test_the_loop_of_the_readme_runs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (program,) = (text for text in blocks(ROOT / "README.md", "python") if "decentral.wrap" in text)
    (tmp_path / "train.py").write_text(program)
    torch.manual_seed(0)
    runpy.run_path(str(tmp_path / "train.py"), run_name="__main__")
    rank, accuracy = capsys.readouterr().out.split()
    assert rank == "0"
    assert float(accuracy) > 0.9


@pytest.mark.long
def test_the_loop_of_parts_trains(tmp_path: Path) -> None:
    (program,) = blocks(combinations.PAGE, "python")
    (tmp_path / "parts.py").write_text(program)
    torch.manual_seed(0)
    with pytest.warns(Notice) as notices:
        names = runpy.run_path(str(tmp_path / "parts.py"), run_name="__main__")
    assert any("no paper has" in str(notice.message) for notice in notices)
    assert names["loss"] < 0.2


def list_results(cell: Any) -> list[list[str]]:
    """The kinds of what a cell of a notebook shows, without its log."""
    return [sorted(output.data) for output in cell.get("outputs", ()) if "data" in output]


@pytest.mark.long
@pytest.mark.processes
def test_the_notebook_runs(tmp_path: Path) -> None:
    """In a kernel, as Jupyter runs it; a cell that fails raises CellExecutionError."""
    notebook = nbformat.read(ROOT / "docs" / "notebook.ipynb", as_version=4)
    stored = [list_results(cell) for cell in notebook.cells]
    client = NotebookClient(notebook, timeout=100, resources={"metadata": {"path": str(tmp_path)}})
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the client's own
        client.execute()
    assert [list_results(cell) for cell in notebook.cells] == stored, "run it again and save it"


def test_the_readme_is_short() -> None:
    assert len((ROOT / "README.md").read_text().splitlines()) <= 150
