"""Losses are looked at in the order of rounds: at once in main memory, later where a GPU would be waited for."""

from pathlib import Path

import pytest
import torch

import decentral
from decentral.errors import DivergedError
from decentral.experiment.loops import loop
from decentral.experiment.loops.loop import PendingLosses
from decentral.runtime.drivers.driver import Simulator

FINE, NAN = {0: torch.tensor(1.0), 1: torch.tensor(2.0)}, {0: torch.tensor(1.0), 1: torch.tensor(torch.nan)}


def test_a_loss_in_main_memory_is_checked_in_its_round() -> None:
    unchecked = PendingLosses(on_gpu=False)
    unchecked.add(0, FINE)
    with pytest.raises(DivergedError, match="node 1 diverged in round 1"):
        unchecked.add(1, NAN)


def test_losses_on_a_gpu_are_checked_when_asked_for_and_the_first_is_named() -> None:
    unchecked = PendingLosses(on_gpu=True)
    for round, losses in enumerate([FINE, NAN, FINE, NAN]):
        unchecked.add(round, losses)
    with pytest.raises(DivergedError, match="node 1 diverged in round 1"):
        unchecked.check()
    again = PendingLosses(on_gpu=True)
    again.add(0, FINE)
    again.check()
    again.check()


def test_the_clock_is_read_after_the_device_has_finished(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the last steps before an evaluation, which a GPU has only queued, would take no time."""
    events: list[str] = []
    monkeypatch.setattr(loop, "synchronize", lambda device: events.append(f"wait for {device}"))
    monkeypatch.setattr(Simulator, "read_clock", lambda self: float(len(events.append("clock") or events)))
    experiment = {"nodes": 2, "rounds": 2, "data": "digits", "model": "linear", "algorithm": "dsgd", "topology": "ring"}
    decentral.simulate(experiment, evaluate_every=2, out=tmp_path / "run")
    assert events == ["clock", "clock", "clock", "wait for cpu", "clock"]
