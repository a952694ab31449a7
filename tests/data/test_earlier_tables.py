"""A run of an earlier release keeps the encoding that it had: when it is opened, resumed or exported."""

import shutil

import pandas
import pytest
import torch

import decentral as api
from decentral.config.loading import validate_sections
from decentral.experiment.results.recorded_experiment import restore_experiment
from decentral.experiment.tasks.task import build_task
from tests.cli.conftest import decentral  # noqa: F401
from tests.data.earlier_tables import TABLES
from tests.data.files import fault
from tests.experiment.notices import COLUMNS, TARGETS, ignore
from tests.released.wrapped_states import RELEASED

DTYPES = "float32", "float64"
FINGERPRINTS = {
    "large": (4042637839, 1436250130),
    "large bytes": (944714057, 2289132395),
    "categories as pixels": (217560155, 1157999012),
    "categories alone": (600665592, 1866404229),
    "three decimals": (2229892917, 212980133),
    "word among ages": (2476676741, 4038497643),
    "prices": (4129461219, 3838731368),
    "whole prices": (685935320, 4237304757),
}
"""`Task.fingerprint` in float32 and float64 by release 4489214, which its checkpoints require."""


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("name", TABLES)
@pytest.mark.diagonal
@ignore(COLUMNS, "targets of table.csv are read as")
def test_the_samples_are_those_of_the_release(tmp_path, name, dtype):
    (tmp_path / "table.csv").write_text(TABLES[name]())
    settings = validate_sections(data="table.csv", nodes=2, model="linear", dtype=dtype).model_dump(mode="json")
    del settings["data"]["missing"], settings["test_may_have"]
    task = build_task(restore_experiment(settings | {"seed": 0, "root": tmp_path}), 0)
    assert task.fingerprint == FINGERPRINTS[name][DTYPES.index(dtype)]


@pytest.fixture
def released(tmp_path, monkeypatch):
    shutil.copytree(RELEASED / "run-numbered", tmp_path / "run")
    for name in ("numbered.csv", "numbered.yaml"):
        shutil.copy(RELEASED / name, tmp_path)
    monkeypatch.chdir(tmp_path)
    return tmp_path


@ignore(COLUMNS, TARGETS, ".*rises from each row to the next", ".* in the checkpoint. results may not be")
def test_row_numbers_stay_an_input_however_often_a_run_is_resumed(released):
    before, loaded = api.RunResult("run").encoding, api.load("numbered.yaml")
    for rounds in (40, 42):
        run = api.simulate(loaded, resume="run", rounds=rounds)
        assert (run.encoding, run.model()(torch.zeros(1, 3)).shape) == (before, (1, 2))
    assert api.simulate(loaded, out="new", rounds=1).encoding.sample_shape == (2,)


@pytest.mark.long
@pytest.mark.processes
@ignore(COLUMNS, TARGETS, ".*rises from each row to the next")
def test_it_is_resumed_on_processes(released):
    assert api.train("numbered.yaml", resume="run").encoding.sample_shape == (3,)


def test_the_encoding_is_rebuilt_while_the_table_is_there(released, decentral):  # noqa: F811
    run, table = api.RunResult("run"), pandas.read_csv("numbered.csv", header=None)
    assert (run.predict(table) == table[3]).mean() > 0.9
    assert decentral("export", "run").code == 0
    assert api.load_encoding("model.safetensors") == run.encoding
    table[1:].to_csv("numbered.csv", header=False, index=False)
    assert "numbered.csv has changed since" in fault(api.load_encoding, "run")
    (released / "numbered.csv").unlink()
    done = decentral("export", "run", "--force")
    assert (done.code, "exported without an encoding" in done.err) == (0, True)
