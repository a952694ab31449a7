"""DDP in the training loop of experiments, on one rank."""

from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from decentral.errors import ConfigError
from decentral.experiment.preparation.prepared_run import PreparedRun, prepare_main_method
from decentral.experiment.run import run_rank
from decentral.experiment.tasks.objective import flat_parameters
from decentral.experiment.tracing.recording import TraceSettings
from tests.algorithms.contract.ranks import on_ranks
from tests.cli.trace_events import events
from tests.experiment.checkpoint.runs import Place


def build_with_unused_layer() -> nn.Module:
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
    model[1].unused = nn.Linear(2, 2)
    return model


def prepare(folder: Path, **settings: Any) -> PreparedRun:
    alone = {"nodes": 1, "topology": "complete", "partition": "iid", "diagnostics": [], "rounds": 6}
    return prepare_main_method(Place(folder, **alone | settings).experiment())


def train(ready: PreparedRun, tracing: TraceSettings | None = None) -> torch.Tensor:
    (trained,) = on_ranks(1, lambda world: run_rank(world, ready, 1, 7, lambda _: None, tracing=tracing))
    return flat_parameters(trained[0])


def test_a_trace_has_the_rounds_that_only_accumulate_and_changes_no_bit(tmp_path: Path) -> None:
    """Only a traced step runs as a coroutine."""
    ready = prepare(tmp_path, algorithm={"name": "ddp", "every": 3})
    untraced = train(ready)
    assert not torch.equal(untraced, ready.task.initial_vector())
    assert torch.equal(train(ready, TraceSettings(tmp_path)), untraced)
    counts = Counter(event.get("cat") for event in events(next(tmp_path.rglob("rank-0.json"))))
    assert [counts[name] for name in ("round", "forward", "backward", "local step")] == [6, 6, 6, 2]


def test_parameters_that_the_loss_does_not_use_get_one_line(tmp_path: Path) -> None:
    ready = prepare(tmp_path, algorithm="ddp", model=f"{__name__}:build_with_unused_layer")
    with pytest.raises(ConfigError, match="DDP cannot train this model"):
        train(ready)
