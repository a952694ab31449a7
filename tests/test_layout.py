"""Where tests stand, and what they may import."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[1]
TESTS = ROOT / "tests"

OTHER_FOLDERS = {
    "accelerator": "everything on GPUs, real or imitated",
    "algorithms/contract": "what every method must do, on every driver",
    "algorithms/laws": "what holds for the whole registry",
    "docs": "the manual",
    "fault_schedules": "random faults in a simulation of hosts, links and processes",
    "hosts": "jobs on hosts that are network namespaces",
    "launch": "the network lab and the benchmarks",
    "platforms": "stand-ins for other Pythons and operating systems",
    "released": "what each release wrote, and programs written for it",
}
"""Folders of tests that have no package of their name, and what they test."""
IMPORT_OF_TESTS = re.compile(r"^ *(?:from|import) tests[\w.]*(?:\.| import (?:\w+, )*)test_.*", re.MULTILINE)


def test_the_folders_of_tests_mirror_the_packages() -> None:
    folders = {path.parent.relative_to(TESTS) for path in TESTS.rglob("test_*.py")}
    others = {folder for folder in folders if not (ROOT / "decentral" / folder / "__init__.py").exists()}
    assert not [folder for folder in others if not any(folder.is_relative_to(name) for name in OTHER_FOLDERS)]
    assert not [name for name in OTHER_FOLDERS if not (TESTS / name).is_dir()]


def test_nothing_imports_a_file_of_tests() -> None:
    """What several files need stands in a support module beside them."""
    assert len(IMPORT_OF_TESTS.findall("from tests.cli.test_runs import run\nfrom tests.cli import a, test_runs")) == 2
    paths = [path for folder in ("tests", "docs", "launch") for path in (ROOT / folder).rglob("*.py")]
    assert not [(path.name, line) for path in paths for line in IMPORT_OF_TESTS.findall(path.read_text())]
