"""A run of release 0.5 keeps its defaults, and opens and resumes on inputs that a new run is refused for."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pandas
import pytest

import decentral
from decentral.config.loading import load_experiment
from decentral.errors import ConfigError
from decentral.experiment import simulation
from decentral.experiment.results.recorded_experiment import restore_experiment
from tests.experiment.notices import COLUMNS, TARGETS, ignore

SETTINGS = {"nodes": 3, "rounds": 4, "evaluate_every": 2, "batch_size": 4, "model": "linear", "optimizer": "adamw"}
SETTINGS |= {"algorithm": "dsgd", "topology": "ring", "diagnostics": [], "checkpoint": {"every": 2}}
TABLE = pandas.DataFrame(
    {
        "invoice": 7 * np.arange(120),
        "price": np.resize(["1,234", "5", "17"], 120),
        "label": np.resize(["Yes", "yes", "no", "no"], 120),
    }
)
CASES = {
    "table": {
        "data": {"name": "table.csv", "test": "table.csv"},
        "clock": {"rates": "links.csv", "links": [{"between": [0, 1], "latency_s": 0.5}]},
    },
    "libsvm": {"data": {"name": "libsvm", "file": "samples.svm"}},
}


def simulate_as_0_5(settings: dict[str, Any], **options: Any) -> decentral.RunResult:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(simulation, "keep_earlier_rules", lambda experiment, _: experiment.as_predating_checks())
        return decentral.simulate(settings, **options)


@pytest.mark.parametrize("case", CASES)
@ignore(COLUMNS, TARGETS)
def test_a_stored_run_resumes_as_it_began(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, case: str) -> None:
    monkeypatch.chdir(tmp_path)
    TABLE.to_csv("table.csv", index=False)
    Path("links.csv").write_text('from,to,Mbit/s\n0,1,"1,250"\n1,2,6')
    Path("samples.svm").write_text("".join(f"{row % 2} 1:{row / 30}\n" for row in range(30)))
    settings = SETTINGS | CASES[case]
    whole = simulate_as_0_5(settings, rounds=8, out="whole")
    simulate_as_0_5(settings, out="run")
    for rounds in (6, 8):  # the first resumption writes the settings anew
        run = decentral.simulate(settings, rounds=rounds, resume="run")
    assert run.curves["test_loss"].tolist() == whole.curves["test_loss"].tolist()
    recorded = json.loads(Path("run/config.json").read_text())
    assert recorded["optimizer"]["lr"] == 0.1
    assert "test_may_have" not in recorded
    if case == "libsvm":
        assert recorded["data"]["test_fraction"] == 0
        return
    assert len(decentral.RunResult("run").predict("table.csv")) == len(TABLE)
    with pytest.raises(ConfigError):
        decentral.simulate(settings, out="new")


def test_a_shipped_experiment_finds_its_files_after_they_have_moved(tmp_path: Path) -> None:
    experiment = load_experiment("unequal_links").experiment
    settings = experiment.model_dump(mode="json") | {"seed": 0}
    restored = restore_experiment(settings | {"root": str(Path(decentral.__file__).resolve().parents[1] / "launch")})
    assert (restored.folder / "next_character.py").is_file()
    assert restore_experiment(settings | {"root": str(tmp_path)}).folder == tmp_path, "a user's copy keeps its folder"
