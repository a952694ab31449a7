"""Models that `torch.save` pickled whole under each release load, and compute what they computed then.

Each `whole-models.pt` has a model with an input and its output by name: one that was wrapped at the time, and one with
each class of layers that the release defined.
"""

import subprocess
import sys
from pathlib import Path

import pytest
import torch

RELEASED = Path(__file__).parent
RELEASES = ["3aac47a", "4489214", "d10f0dc2", "527bf480", "802d0bb9", "85a04de2"]


@pytest.mark.parametrize("release", RELEASES)
def test_a_whole_model_gives_its_outputs(release: str) -> None:
    models = torch.load(RELEASED / release / "whole-models.pt", weights_only=False)

    assert "wrapped" in models
    for model, inputs, outputs in models.values():
        torch.testing.assert_close(model(inputs), outputs)


@pytest.mark.skipif(torch.__version__ < "2.13", reason="an older torch lacks classes of the saved DDP")
@pytest.mark.usefixtures("_default_group")
def test_a_whole_ddp_has_the_errors_of_its_hook() -> None:
    model, state, saved = torch.load(RELEASED / "85a04de2" / "whole-ddp.pt", weights_only=False)
    assert model.module(torch.zeros(1, 32)).shape == (1, 4)
    loaded = type(state)("ring", bits=2)
    loaded.load_state_dict(saved)
    assert state.state_dict()["step"] == 3
    assert repr(state.state_dict()) == repr(loaded.state_dict())


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.unforked
def test_a_script_that_imports_only_torch_loads_them() -> None:
    script = "import sys, torch\nfor file in sys.argv[1:]: torch.load(file, weights_only=False)"
    files = [str(RELEASED / release / "whole-models.pt") for release in RELEASES]
    done = subprocess.run([sys.executable, "-c", script, *files], capture_output=True, text=True, timeout=110)

    assert done.returncode == 0, done.stderr
