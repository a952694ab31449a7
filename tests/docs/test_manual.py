"""The manual: its generated pages are current, its links lead somewhere, and its examples work."""

import ast
import re
import runpy
import warnings
from functools import cache
from pathlib import Path
from typing import Any

import nbformat
import pytest
import torch
from nbclient import NotebookClient

from decentral.config.loading import load_experiment
from docs.generators import api_page, reference
from tests.docs.pages import DOCS, PAGES, ROOT, blocks
from tests.support.combinations import for_each

every_page = for_each(page=PAGES)
PRIVATE_WORDS = r"\b(?:free-running|rivals?|teaches|share of steps|comes? back|goes on|skewed data|main memory)\b"


@cache
def anchors(page: Path) -> set[str]:
    """What links may name: each heading in lower case, without punctuation, with dashes for spaces."""
    text = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)
    headings = re.findall(r"^#+ (.*)$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("name", reference.PAGES)
def test_a_generated_page_is_current(name: str) -> None:
    assert (DOCS / "reference" / name).read_text() == reference.PAGES[name](), "run python -m docs.generators.reference"


def test_every_page_is_in_the_contents() -> None:
    listed = re.findall(r"\]\((\S+\.md)\)", (DOCS / "index.md").read_text())
    assert sorted(DOCS / name for name in [*listed, "index.md"]) == sorted(DOCS.rglob("*.md"))


@every_page
def test_links_lead_somewhere(page: Path) -> None:
    for target in re.findall(r"\]\(([^)\s]+)\)", re.sub(r"^    .*", "", page.read_text(), flags=re.MULTILINE)):
        if "://" in target:
            continue
        name, _, anchor = target.partition("#")
        other = (page.parent / name) if name else page
        assert other.exists(), f"{page.name} links to {target}"
        assert not anchor or anchor in anchors(other), f"{page.name} links to {target}"


@every_page
def test_no_line_begins_with_a_percent_sign(page: Path) -> None:
    """The site would take the line for a comment, and leave it out."""
    assert re.findall(r"^ *%.*", page.read_text(), re.MULTILINE) == []


@every_page
def test_no_command_lets_strangers_run_code(page: Path) -> None:
    """Without a port of its own, torchrun on one host uses the rendezvous that unpickles what it is sent."""
    commands = [line for text in blocks(page, "sh") for line in text.splitlines() if "torchrun --" in line]
    assert not [line for line in commands if "--master-port" not in line and "netlab" not in line]


@every_page
def test_programs_are_valid_and_import_what_there_is(page: Path) -> None:
    for program in blocks(page, "python"):
        for node in ast.walk(ast.parse(program)):
            if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith("decentral"):
                names = [alias.name for alias in node.names]
                if node.module.startswith("decentral.integrations"):  # their packages need not be installed
                    assert {*names} <= {each.name for *_, each in api_page.list_definitions(node.module)}
                else:
                    module = __import__(node.module, fromlist=names)
                    assert all(hasattr(module, name) for name in names), ast.unparse(node)


@every_page
def test_whole_experiment_files_are_valid(page: Path, tmp_path: Path) -> None:
    """A block that is a whole file begins with its name."""
    for text in blocks(page, "yaml"):
        if (named := re.match(r"# (\w+\.yaml)", text)) and re.search(r"^nodes:", text, re.MULTILINE):
            (tmp_path / named[1]).write_text(text)
            load_experiment(tmp_path / named[1])


def test_files_that_decentral_new_writes_are_shown_as_they_are() -> None:
    shown = [text for name in ("own-graph.md", "new-method.md") for text in blocks(DOCS / "guides" / name, "python")]
    for name in ("my_graph.py", "my_method.py"):
        assert (ROOT / "launch" / "examples" / name).read_text() in shown


def test_the_loop_of_the_readme_runs(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    (program,) = (text for text in blocks(ROOT / "README.md", "python") if "decentral.wrap" in text)
    (tmp_path / "train.py").write_text(program)
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)
    runpy.run_path("train.py", run_name="__main__")
    assert float(capsys.readouterr().out.removeprefix("loss ")) < 0.01
    assert torch.load("model.pt")["weight"][0, 0] > 0.99


@every_page
def test_pages_use_the_terms_of_the_glossary(page: Path) -> None:
    """The generated pages have the help of all commands and the public docstrings."""
    prose = re.sub(r"`[^`]*`|\]\([^)]*\)", "", page.read_text().replace("```", "`"))
    assert re.findall(PRIVATE_WORDS, " ".join(prose.split()), re.IGNORECASE) == []


def list_results(cell: Any) -> list[list[str]]:
    """The kinds of what a cell of a notebook shows, without its log."""
    return [sorted(output.data) for output in cell.get("outputs", ()) if "data" in output]


@pytest.mark.long
@pytest.mark.processes
def test_the_notebook_runs(tmp_path: Path) -> None:
    """In a kernel, as Jupyter runs it; a cell that fails raises CellExecutionError."""
    notebook = nbformat.read(DOCS / "notebook.ipynb", as_version=4)
    stored = [list_results(cell) for cell in notebook.cells]
    client = NotebookClient(notebook, timeout=100, resources={"metadata": {"path": str(tmp_path)}})
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the client's own
        client.execute()
    assert [list_results(cell) for cell in notebook.cells] == stored, "run it again and save it"


def test_the_ways_of_the_design_page_name_functions_that_exist() -> None:
    page = (ROOT / "docs" / "concepts" / "design.md").read_text()
    steps = re.findall(r"^\| \d+ \|.*\| `(\S+\.py)` \| (.*) \|$", page, re.MULTILINE)
    assert len(steps) == 24
    for file, functions in steps:
        (path,) = (ROOT / "decentral").rglob(file)
        for name in re.findall(r"(\w+)`", functions):
            assert f"def {name}(" in path.read_text(), (file, name)


def test_the_readme_is_short() -> None:
    assert len((ROOT / "README.md").read_text().splitlines()) <= 150
