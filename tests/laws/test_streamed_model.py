"""Under free-running streams the model is never scratch space: another thread may send it between any two operations.

One that held a difference for a moment had that averaged into all models. Such a race is rare, so these tests do not
wait for it: they look at the model after each operation.
"""

from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from decentral import optim
from decentral.algorithms.mixers.streams.free_running import Streams
from decentral.config.registry import METHODS, class_of
from decentral.integrations.loop.session import Session
from tests.laws.combinations import WITH_ANY_MIXER, Section, build_combination, describe, draw
from tests.laws.test_half_precision import GAP, SIZE, Loop, draw_rare_steps
from tests.wrapping.every_method import in_sessions
from tests.wrapping.notices import IGNORE_NOTICES_OF_METHODS

pytestmark = IGNORE_NOTICES_OF_METHODS

START, LOADED = 1.5, 1.625
ALLOWED: Section = {"order": "adapt-then-combine", "average": "none", "between": "leaders", "every": 2}
"""Values of drawn options that go with streams."""
PRESETS = [name for name in METHODS if name != "ddp" and getattr(class_of(name), "mixer_class", None) is Streams]


def list_sections() -> list[Section]:
    assert "streaming" in PRESETS
    drawn = [draw(name, "streams", "none") for name in WITH_ANY_MIXER]
    combined = [{key: ALLOWED.get(key, value) for key, value in section.items()} for section in drawn]
    with_pull = {"name": "noloco", "mixer": "streams", "every": 2, "pull": 0.5}
    return [*({"name": name} for name in PRESETS), *combined, with_pull]


class DistanceWatch(TorchDispatchMode):
    """Records how far any number of `x: (d,)` is from START after the operations of this thread."""

    def __init__(self, x: Tensor) -> None:
        super().__init__()
        self._x, self.farthest = x, 0.0

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = function(*args, **kwargs or {})
        self.farthest = max(self.farthest, (self._x - START).abs().max().item())
        return result


@pytest.mark.once_for_each("section")
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("section", list_sections(), ids=describe)
def test_the_vector_holds_a_model_after_each_operation(section: Section, dtype: torch.dtype) -> None:
    settings = build_combination(section)

    def measure_farthest(session: Session) -> float:
        weights, build = torch.full((SIZE,), START, dtype=dtype), partial(torch.optim.SGD, lr=GAP)
        loop = Loop.wrap(session, weights, build, algorithm=settings["algorithm"], topology=settings["topology"])
        wrapped = session.find_wrapped(loop.model)
        with DistanceWatch(wrapped.model.x) as watch:
            loop.train(range(4), draw_rare_steps)
            loop.model.load_state_dict({"weight": torch.full((1, SIZE), LOADED)})
            loop.train(range(4, 6), draw_rare_steps)
        with wrapped.use_average(20.0):  # so that no rank leaves while others step
            return watch.farthest

    assert LOADED - START <= max(in_sessions(measure_farthest, settings["nodes"], wire="shared-memory")) < START / 2


@pytest.mark.parametrize("name", optim.__all__)
def test_our_optimizers_leave_a_model_after_each_operation(name: str) -> None:
    if name == "Muon" and not hasattr(torch.optim, "Muon"):
        pytest.skip("Muon needs torch 2.9")
    weights, generator = torch.nn.Parameter(torch.full((8, 8), START)), torch.Generator().manual_seed(0)
    build = getattr(optim, name)
    optimizer = build(torch.optim.SGD([weights], lr=1e-3)) if "Lookahead" in name else build([weights], lr=1e-3)
    with DistanceWatch(weights.detach()) as watch:
        for _ in range(12):
            weights.grad = torch.randn(8, 8, generator=generator)
            optimizer.step()
    assert 0 < watch.farthest < START / 10
