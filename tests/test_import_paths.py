"""Documented import paths are real files, and those that releases had go on working."""

import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec
from inspect import ismodule
from pathlib import Path
from unittest.mock import patch

import pytest

import decentral
from decentral.moved_modules import MOVED, MOVED_DOWN, RENAMED, find_new_path

DOCUMENTED = """errors interface interface.peer interface.local_problem data.dataset data.sampler nn optim
optim.schedules optim.batch_sizes optim.batch_scaling integrations.lightning integrations.transformers
algorithms.gossip.masked_dsgd config.reference"""
OLD_PATHS = [*(old for olds in MOVED.values() for old in olds.split()), *RENAMED]
OLD_PATHS += [f"{new.rpartition('.')[0]}.{name}" for new, names in MOVED_DOWN.items() for name in names.split()]


def test_documented_paths_are_real() -> None:
    for path in DOCUMENTED.split():
        spec = find_spec(f"decentral.{path}")
        assert spec is not None
        assert Path(str(spec.origin)).is_file()
    assert all(getattr(decentral, name) for name in decentral.__all__)


def test_each_old_path_has_the_objects_of_the_new_one() -> None:
    for path in (f"decentral.{old}" for old in [*OLD_PATHS, "transport.links", "wrapping.wrapped", "api.results"]):
        old, new = import_module(path), import_module(str(find_new_path(path)))
        names = [name for name in vars(new) if not name.startswith("__") and not ismodule(getattr(new, name))]
        assert all(getattr(old, name) is getattr(new, name) for name in names), path


def test_names_and_forms_of_old_imports() -> None:
    from decentral.peer import GONE, Letter, Peer
    from decentral.training import shards
    from decentral.training.data import Data, load

    assert (GONE, Letter.__name__, Peer) == (-1, "Message", decentral.Peer)
    assert (Data.__module__, load.__name__) == ("decentral.data.dataset", "load_data")
    assert shards.__name__ == "decentral.runtime.shards"
    with pytest.raises(ModuleNotFoundError):
        import_module("decentral.transport.nothing")


def test_an_old_package_does_not_hide_the_function_of_its_name() -> None:
    import_module("decentral.report.missing_values")
    with patch.object(decentral, "log_metrics", create=True) as log_metrics:
        decentral.report(loss=1.0)
    log_metrics.assert_called_once_with(loss=1.0)
    delattr(decentral, "report")


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.unforked
def test_a_moved_program_runs_by_its_old_path() -> None:
    command = [sys.executable, "-m", "decentral.launch.probes", "torch"]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout.startswith("{")
