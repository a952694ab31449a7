"""A trained model outlives a final average that fails."""

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load

from decentral.errors import LostNeighborError
from decentral.experiment.exporting.export import load_run_models, select_model
from decentral.experiment.scoring.evaluation import Evaluator
from tests.experiment.checkpoint.runs import Place, models


@pytest.mark.parametrize("algorithm", ["dsgd", "swift"])
def test_the_models_can_be_exported(algorithm: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = {"rounds": 3, "optimizer": {"lr": 0.1}, "partition": "iid", "diagnostics": [], "checkpoint": {}}
    place = Place(tmp_path, algorithm=algorithm, **settings)
    average = Evaluator._average
    trained = []

    def fail_at_end(evaluator: Evaluator, vectors: dict[int, torch.Tensor], weights: Any, is_last: bool) -> Any:
        if is_last:
            trained.extend(vector.clone() for vector in vectors.values())
            raise LostNeighborError("the link broke")
        return average(evaluator, vectors, weights, is_last)

    monkeypatch.setattr(Evaluator, "_average", fail_at_end)
    with pytest.raises(LostNeighborError, match="the link broke; the trained models are in"):
        place.on_ranks("run", wire="shared-memory")
    model, metadata = select_model(load_run_models(tmp_path / "run", None), "average")
    assert metadata["round"] == "3"
    assert model.keys() == load(models(tmp_path / "run")[0]).keys()
    exported = torch.cat([tensor.flatten() for tensor in model.values()])
    torch.testing.assert_close(exported.sort().values, torch.stack(trained).mean(0).sort().values)
