"""The paths that the manual of release 0.5 shows import, and those that stored settings may have are migrated."""

from importlib.util import find_spec
from pathlib import Path
from pkgutil import resolve_name

import pytest

from decentral.config.stored_names import migrate_settings

RELEASED = Path(__file__).parent
SHOWN = (RELEASED / "85a04de2" / "manual-paths.txt").read_text().split()
PACKAGES = {"accelerate": "accelerate", "fabric": "lightning", "lightning": "lightning", "transformers": "transformers"}
"""What each module of `decentral.integrations` needs that takes seconds to import."""
OF_TRAINERS = [path for path in SHOWN if path.split(".")[-2] in PACKAGES]


def test_the_paths_of_the_manual_import() -> None:
    for path in {*SHOWN} - {*OF_TRAINERS}:
        assert resolve_name(path), path


@pytest.mark.long
@pytest.mark.parametrize("path", OF_TRAINERS)
def test_the_paths_of_the_trainers_import(path: str) -> None:
    pytest.importorskip(PACKAGES[path.split(".")[-2]])
    assert resolve_name(path)


def test_the_programs_of_the_manual_exist() -> None:
    programs = (RELEASED / "85a04de2" / "manual-programs.txt").read_text().split()
    assert not [name for name in programs if find_spec(name) is None]


def test_each_path_that_a_release_could_store_leads_to_the_same_name() -> None:
    """The file has the methods, mixers, optimizers and losses of all releases, by the module that defined them."""
    stored = (RELEASED / "stored-names.txt").read_text().split()
    for old, new in zip(stored, migrate_settings(stored), strict=True):
        assert (":" in old) == (":" in new)
        assert resolve_name(new).__name__ == old.replace(":", ".").rpartition(".")[2], old


def test_other_settings_stay_as_they_are() -> None:
    settings = {
        "optimizer": {"name": "decentral.optim.Muon", "lr": 0.1, "betas": [0.9, None]},
        "data": "decentral.csv",
        "algorithm": "mine:DSGD",
        "model": "decentral.gone:no_such_function",
    }
    assert migrate_settings(settings) == settings
