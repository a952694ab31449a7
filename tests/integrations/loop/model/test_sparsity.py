"""Sparsity in a wrapped loop gives the models of an experiment."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from decentral.integrations.loop.session import Session
from decentral.nn.dynamic_pruning import DynamicPruning
from decentral.nn.rank_pruning import RankPruning
from decentral.nn.sparse_training import SparseTraining
from tests.integrations.loop.model.sparse_loops import check_wrapped_loop

EARLY = {"name": "dsgd", "order": "combine-then-adapt"}
OVERLAPPED = {"name": "dsgd", "order": "adapt-while-communicate"}
MORE = [("dpf", OVERLAPPED), ("dpf", "qg-dsgdm"), ("core", "dsgd"), ("trp", "gradient-tracking")]


@pytest.mark.parametrize(
    ("kind", "algorithm"),
    [("dpf", EARLY), *(pytest.param(*case, marks=pytest.mark.long) for case in [*MORE, ("mask", "dsgd")])],
)
def test_a_resumed_loop_has_the_models_of_the_simulator(kind: str, algorithm: Any, tmp_path: Path) -> None:
    check_wrapped_loop(tmp_path, kind, algorithm)


def test_what_cannot_work_is_refused(session: Session) -> None:
    module = nn.Linear(4, 4)
    inner = torch.optim.SGD(module.parameters(), 0.1)
    model, optimizer = session.wrap(module, inner, algorithm="qg-dsgdm", topology="ring")
    with pytest.raises(ValueError, match="takes the local step itself"):
        SparseTraining(model, optimizer, RankPruning())
    with pytest.raises(RuntimeError, match="wrap returned"), SparseTraining(model, inner, DynamicPruning()).training():
        model(torch.ones(4))
