"""Every method has the bits of the CPU on an imitated GPU, in simulations that are resumed and in a user's loop."""

from pathlib import Path

import pytest
import torch
from torch import Tensor

from decentral.errors import ConfigError
from decentral.integrations.loop.arguments import rank_agreement
from decentral.primitives import placement
from tests.experiment.checkpoint import runs
from tests.experiment.checkpoint.runs import Place, models
from tests.experiment.preparation.local_settings.methods import EIGHT_ROUNDS
from tests.integrations.loop import ordinary_loops as wrapped
from tests.integrations.loop import surviving_loops
from tests.integrations.loop.ddp.cut_jobs import CutJob
from tests.integrations.loop.methods import OWNING

pytestmark = [pytest.mark.stand_in, pytest.mark.filterwarnings("ignore::UserWarning")]  # tests on the CPU assert them

IN_LOOPS = wrapped.GROUPED | wrapped.MORE
VARIATIONS = runs.VARIATIONS | {"tree-allreduce": {"algorithm": {"name": "tree-allreduce", "bits": 2}}}
OTHER_SUMS = {"nadam", "batch norm"}
"""Torch computes them in another order of operations on accelerators."""


@pytest.fixture(autouse=True)
def _one_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let `wrap` accept ranks that share a GPU, as these threads do."""
    monkeypatch.setattr(rank_agreement, "count_devices", lambda _: 1)


@pytest.mark.parametrize("name", IN_LOOPS)
def test_a_wrapped_loop_has_the_models_of_the_cpu(name: str, tmp_path: Path) -> None:
    algorithm = IN_LOOPS[name]
    optimizer = wrapped.BARE if algorithm in OWNING.values() else wrapped.DIGITS["optimizer"]
    topology = "tree" if algorithm["name"] == "relay-sgd" else "ring"
    model = {"name": "mlp", "hidden": [33]}  # some parameters have an odd size
    ready = wrapped.prepared(tmp_path, algorithm, optimizer=optimizer, topology=topology, model=model)
    on_cpu, on_gpu = (wrapped.in_ordinary_loops(ready, algorithm, 6, device=device) for device in ("cpu", "cuda"))
    # On some processors, the last bit of a product of matrix and vector depends on their alignment.
    torch.testing.assert_close(on_gpu, on_cpu, rtol=0, atol=1e-6 if name in ("power-gossip", "powersgd") else 0)


@pytest.mark.parametrize("name", surviving_loops.SURVIVING)
def test_a_wrapped_loop_survives(name: str) -> None:
    surviving_loops.check_survival(name, "cuda", "gloo")


@pytest.mark.parametrize("bits", [32, 2, 0.5])
def test_surviving_trees_have_one_outcome(bits: float) -> None:
    job = CutJob([1], bits, device="cuda")
    job.check_one_history(job.run())


@pytest.mark.parametrize("name", [name for name in VARIATIONS if name not in runs.OPTIONS])
def test_a_simulation_resumes_and_has_the_models_of_the_cpu(name: str, tmp_path: Path) -> None:
    place = Place(tmp_path, **VARIATIONS[name] | EIGHT_ROUNDS, device="cuda")
    whole = models(place.simulate("run"))
    assert models(place.simulate("run", resume="round-5")) == whole
    if name not in OTHER_SUMS:
        assert models(place.simulate("cpu", device="cpu", checkpoint={}, diagnostics=[])) == whole


@pytest.mark.parametrize("name", VARIATIONS)
def test_a_simulation_does_without_float64(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The imitated GPU is made to refuse that dtype, as mps does."""
    import cuda_kernels

    view_on_cpu = cuda_kernels.view_on_cpu

    def refuse_float64(tensor: Tensor) -> Tensor:
        assert tensor.dtype != torch.float64
        return view_on_cpu(tensor)

    monkeypatch.setattr(cuda_kernels, "view_on_cpu", refuse_float64)
    monkeypatch.setattr(placement, "WITHOUT_FLOAT64", {"cuda"})
    place = Place(tmp_path, **VARIATIONS[name], device="cuda", rounds=5, evaluate_every=5)
    if "dtype" in VARIATIONS[name]:
        with pytest.raises(ConfigError, match="has no float64; use `dtype: float32`"):
            place.simulate("run")
    else:
        assert models(place.simulate("run"))
