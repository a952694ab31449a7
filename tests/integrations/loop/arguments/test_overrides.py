"""Environment variables that replace what a script gives `decentral.wrap`, and the log of its steps."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim import SGD

import decentral
from decentral.errors import ConfigError
from decentral.integrations.loop.arguments.overrides import Overrides
from decentral.integrations.loop.measurement.step_log import STOP_FILE, Measurement
from tests.integrations.loop.features import batches, mlp

WRONG = {
    (
        "DECENTRAL_ALGORITHM",
        "dsdg",
    ): "DECENTRAL_ALGORITHM=dsdg: algorithm.name: unknown name 'dsdg'; did you mean 'dsgd'?",
    ("DECENTRAL_ALGORITHM", "{name: ddp, evry: 2}"): "algorithm.evry: unknown key; did you mean 'every'?",
    ("DECENTRAL_ALGORITHM", "{name: dsgd"): "DECENTRAL_ALGORITHM={name: dsgd: ",
    ("DECENTRAL_TOPOLOGY", "rink"): "DECENTRAL_TOPOLOGY=rink: ",
    (
        "DECENTRAL_LR",
        "fast",
    ): "DECENTRAL_LR: found fast; required: a learning rate, such as 0.1, or a factor, such as x0.3",
    ("DECENTRAL_LR", "-1"): "DECENTRAL_LR: found -1; required",
}


@pytest.mark.parametrize(("variable", "told"), WRONG.items(), ids=[" ".join(variable) for variable in WRONG])
@pytest.mark.usefixtures("without_launcher")
def test_a_wrong_value_ends_the_script_with_one_line(
    variable: tuple[str, str], told: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(*variable)
    with pytest.raises(SystemExit) as ended:
        decentral.init()
    line = capsys.readouterr().err
    assert ended.value.code == 2
    assert told in line
    assert line.count("\n") == 1


@pytest.mark.usefixtures("without_launcher")
def test_the_variables_replace_the_arguments_and_say_so(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("DECENTRAL_ALGORITHM", "{name: dsgd, every: 4}")
    monkeypatch.setenv("DECENTRAL_TOPOLOGY", "complete")
    monkeypatch.setenv("DECENTRAL_LR", "0.5")
    decentral.init()
    model = nn.Linear(2, 1, bias=False)
    before = model.weight.detach().clone()
    model, optimizer = decentral.wrap(model, SGD(model.parameters(), lr=0.1), algorithm="choco", compression="top-k")
    assert capsys.readouterr().err == (
        "decentral: algorithm {name: dsgd, every: 4} in place of choco, topology complete in place of ring, learning "
        "rate 0.5 (by DECENTRAL_ALGORITHM, DECENTRAL_TOPOLOGY, DECENTRAL_LR)\n"
    )
    model(torch.ones(1, 2)).sum().backward()
    optimizer.step()
    assert torch.equal(model.weight, before - 0.5)  # type: ignore[operator, arg-type]


def test_a_rate_counts_for_the_first_group_and_a_factor_for_all() -> None:
    model = mlp()
    groups = [{"params": [each], "lr": rate} for each, rate in zip(model.parameters(), (0.1, 0.3), strict=False)]
    arguments: dict[str, Any] = {}
    assert Overrides.parse({"DECENTRAL_LR": "0.2"}).apply(arguments, SGD(groups))["rate_factor"] == 2
    assert Overrides.parse({"DECENTRAL_LR": "x3"}).apply(arguments, SGD(groups))["rate_factor"] == 3
    assert Overrides.parse({}).apply(arguments, SGD(groups)) == {}
    with pytest.raises(ConfigError, match="for an optimizer with learning rate 0; give a factor"):
        Overrides.parse({"DECENTRAL_LR": "0.2"}).apply(arguments, SGD(model.parameters(), lr=0.0))


def run_measured(folder: Path, monkeypatch: pytest.MonkeyPatch, epochs: int, **limits: Any) -> list[dict[str, Any]]:
    """Run a loop as `decentral compare` does, and return the lines of the rank."""
    monkeypatch.setenv("DECENTRAL_MEASUREMENT", Measurement(str(folder), **limits).to_json())
    decentral.init()
    model = mlp()
    model, optimizer = decentral.wrap(model, SGD(model.parameters(), lr=0.01))
    for epoch in range(epochs):
        for inputs, targets in batches():
            optimizer.zero_grad()
            (model(inputs) - targets).square().mean().backward()
            optimizer.step()
        with decentral.evaluate_averaged(model):
            decentral.log_metrics(epoch=epoch)
    decentral.shutdown()
    return read_events(folder)


def read_events(folder: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (folder / "rank-0.jsonl").read_text().splitlines()]


@pytest.mark.usefixtures("without_launcher")
def test_a_loop_that_ends_by_itself_is_logged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    events = run_measured(tmp_path, monkeypatch, epochs=2)
    kinds = ["method", "start", "report", "pause", "report", "pause", "transports", "end"]
    assert [event["event"] for event in events] == kinds
    reports = [event for event in events if event["event"] == "report"]
    assert [(event["step"], event["values"]) for event in reports] == [(6, {"epoch": 0.0}), (12, {"epoch": 1.0})]
    assert events[-1]["steps"] == 12
    assert events[-1]["seconds"] <= reports[-1]["seconds"]
    assert 0 < events[-1]["step_s"] < events[-1]["seconds"]


@pytest.mark.usefixtures("without_launcher")
@pytest.mark.parametrize(("limits", "steps"), [({"steps": 8}, 8), ({"seconds": 1e-9}, 1), ({"has_target": True}, 1)])
def test_a_limit_ends_the_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limits: dict[str, Any], steps: int
) -> None:
    (tmp_path / STOP_FILE).touch()
    with pytest.raises(SystemExit) as ended:
        run_measured(tmp_path, monkeypatch, epochs=1000, **limits)
    assert not ended.value.code
    assert read_events(tmp_path)[-1]["steps"] == steps
