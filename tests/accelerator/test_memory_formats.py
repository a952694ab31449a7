"""Parameters keep their strides, such as those of `channels_last`, and learn what contiguous ones learn.

With contiguous views of the flat vector, convolutions would lose their format, and a fused optimizer would pair loaded
moments with other weights.
"""

import warnings
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from decentral.config.registry import class_of
from decentral.experiment.exporting.export import load_run_models, select_model
from decentral.experiment.tasks.objective import flat_parameters
from decentral.integrations.loop.session import Session
from decentral.nn import DynamicPruning, SparseTraining
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks
from tests.experiment.checkpoint.runs import VARIATIONS, Place
from tests.experiment.notices import LATE_SCHEDULE, LONG_CURRICULUM, SCALED_RATE, TARGETS, ignore
from tests.experiment.preparation.local_settings import cases
from tests.experiment.preparation.local_settings.methods import EIGHT_ROUNDS
from tests.integrations.loop.conftest import session  # noqa: F401
from tests.integrations.loop.ordinary_loops import GROUPED, MORE

IMAGES = torch.randn(4, 64, dtype=torch.float64, generator=torch.Generator().manual_seed(0))


class Convolutions(nn.Module):
    """With `permuted`, has kernels in channels_last and channels_last_3d, and a transposed matrix."""

    def __init__(self, permuted: bool) -> None:
        super().__init__()
        self.plane, self.points, self.volume = nn.Conv2d(4, 6, 2), nn.Conv2d(6, 4, 1), nn.Conv3d(2, 3, 2)
        self.head, self.permuted = nn.Linear(12, 10), permuted
        if permuted:
            self.permute()

    def permute(self) -> None:
        self.plane.to(memory_format=torch.channels_last)  # type: ignore[call-overload]
        self.points.to(memory_format=torch.channels_last)  # type: ignore[call-overload]
        self.volume.to(memory_format=torch.channels_last_3d)  # type: ignore[call-overload]
        self.head.weight.data = self.head.weight.data.T.contiguous().T
        self.permuted = True

    def forward(self, images: Tensor) -> Any:
        strides = [layer.weight.stride() for layer in self.children()]
        assert not self.permuted or strides == [(16, 1, 8, 4), (6, 1, 6, 6), (16, 1, 8, 4, 2), (1, 10)]
        hidden = self.points(self.plane(images.reshape(-1, 4, 4, 4)).relu()).relu()
        return self.head(self.volume(hidden.reshape(-1, 2, 2, 3, 3)).flatten(1))


def build_model(permuted: bool) -> Convolutions:
    torch.manual_seed(0)
    return Convolutions(permuted).double()


def build_adam(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), lr=0.01, fused=True)


def train(model: nn.Module, optimizer: torch.optim.Optimizer, steps: int, shift: float = 0.0) -> Tensor:
    for _ in range(steps):
        optimizer.zero_grad()
        model(IMAGES + shift).square().mean().backward()
        optimizer.step()
    return flat_parameters(model)


WRAPPED = GROUPED | MORE


@pytest.mark.parametrize("name", WRAPPED)
@pytest.mark.long_except("power-gossip")
def test_a_wrapped_loop_learns_the_same(name: str) -> None:
    algorithm = WRAPPED[name]

    def run(initial: nn.Module) -> list[Tensor]:
        def work(world: World) -> Tensor:
            node, module = Session(world), deepcopy(initial)
            is_sgd = class_of(algorithm["name"]).replaces_optimizer
            inner = torch.optim.SGD(module.parameters(), lr=0.05) if is_sgd else build_adam(module)
            topology = "tree" if algorithm["name"] == "relay-sgd" else "ring"
            model, optimizer = node.wrap(module, inner, algorithm=algorithm, topology=topology)
            trained = train(model, optimizer, 5, world.rank)
            with node.find_wrapped(model).use_average(patience_s=30), torch.no_grad():
                outputs = model(IMAGES).flatten()
            node.close()
            return torch.cat([trained, outputs])

        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            return on_ranks(4, work)

    torch.testing.assert_close(run(build_model(permuted=True)), run(build_model(permuted=False)))


@pytest.mark.parametrize("when", ["before wrap", "after wrap", "before the format is set"])
@pytest.mark.parametrize("was_permuted", [False, True])
def test_loaded_moments_stay_with_their_weights(session: Session, when: str, was_permuted: bool) -> None:  # noqa: F811
    """Release 4489214 saved contiguous moments for any model."""
    plain = build_model(was_permuted)
    plain_optimizer = build_adam(plain)
    train(plain, plain_optimizer, 3)
    model, saved = build_model(when != "before the format is set"), deepcopy(plain_optimizer.state_dict())
    model.load_state_dict(plain.state_dict())
    inner = build_adam(model)
    if when == "before wrap":
        inner.load_state_dict(saved)
    _, optimizer = session.wrap(model, inner)
    if when != "before wrap":
        optimizer.load_state_dict(saved)
    if not model.permuted:
        model.permute()
    torch.testing.assert_close(train(model, optimizer, 2), train(plain, plain_optimizer, 2))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_sparse_and_narrow_parameters_keep_their_strides(session: Session, dtype: torch.dtype) -> None:  # noqa: F811
    model = build_model(permuted=True).to(dtype)  # whose forward pass checks them
    _, optimizer = session.wrap(model, build_adam(model), algorithm="gradient-tracking")
    sparse = SparseTraining(model, optimizer, DynamicPruning(0.5))
    for _ in range(3):
        with sparse.training():
            model(IMAGES.to(dtype)).square().mean().backward()
        optimizer.step()
    with session.find_wrapped(model).use_average(patience_s=30), sparse.deployed():
        assert model(IMAGES.to(dtype)).isfinite().all()


def test_changes_by_the_user_reach_the_vector(session: Session) -> None:  # noqa: F811
    """A permuted parameter is a copy, over which the vector must not be written: within a round, or after the last."""

    def clip(layer: nn.Module, _: Any) -> None:
        layer.get_parameter("weight").data.clamp_(-0.1, 0.1)

    plain, model = build_model(permuted=True), build_model(permuted=True)
    for module in (plain, model):
        module.plane.register_forward_pre_hook(clip)
    _, optimizer = session.wrap(model, build_adam(model))
    torch.testing.assert_close(train(model, optimizer, 2), train(plain, build_adam(plain), 2))
    best = build_model(permuted=False)
    model.load_state_dict(best.state_dict())
    session.close()
    assert torch.equal(flat_parameters(model), flat_parameters(best))


def build_chain(permuted: bool) -> nn.Module:
    """Convolutions that feed each other, as cores and weight matching need."""
    layers = [nn.Conv2d(4, 6, 2), nn.ReLU(), nn.Conv2d(6, 8, 2), nn.ReLU(), nn.Conv2d(8, 10, 2)]
    model = nn.Sequential(nn.Flatten(), nn.Unflatten(1, (4, 4, 4)), *layers, nn.Flatten())
    return model.to(memory_format=torch.channels_last) if permuted else model  # type: ignore[call-overload]


def load_images() -> tuple[Tensor, ...]:
    """Few test samples, as convolutions in float64 are slow."""
    images = torch.randn(328, 64, generator=torch.Generator().manual_seed(0))
    labels = images[:, :10].argmax(1)
    return images[:320], labels[:320], images[320:], labels[320:]


LEFT_OUT = ("agreed-", "stored", "ghost-noise", "frugal-svd")
"""Further agreements on batch sizes, which touch no parameter; what needs data of its own or batch normalization; and
FRUGAL by SVD, in which rounding chooses the singular vectors of a gradient of low rank."""
EXPERIMENTS: dict[str, dict[str, Any]] = {
    **{name: keys for name, keys in VARIATIONS.items() if "model" not in keys},
    **{name: keys for name, keys in cases.CASES.items() if not name.startswith(LEFT_OUT)},
    "diagnostics": {"diagnostics": ["gradients"]},
}


@pytest.mark.parametrize("name", EXPERIMENTS)
@pytest.mark.long
@ignore(LATE_SCHEDULE, LONG_CURRICULUM, SCALED_RATE, TARGETS)
def test_an_experiment_learns_resumes_and_exports_the_same(name: str, tmp_path: Path) -> None:
    (tmp_path / "rates.txt").write_text("0.5\n1\n0\n")

    def build_place(permuted: bool) -> Place:
        is_chain = "core" in name or "weight_matching" in EXPERIMENTS[name]
        model = {"name": f"{__name__}:{'build_chain' if is_chain else 'Convolutions'}", "permuted": permuted}
        nodes = 4 if name in cases.CASES else 3
        own = {"model": model, "dtype": "float64", "data": f"{__name__}:load_images", "partition": "iid"}
        return Place(
            tmp_path, **EIGHT_ROUNDS | {"nodes": nodes, "batch_size": 4, "diagnostics": []} | EXPERIMENTS[name] | own
        )

    expected = build_place(permuted=False).simulate("contiguous")
    build_place(permuted=True).simulate("permuted", rounds=5)
    resumed = build_place(permuted=True).simulate("permuted", resume="")
    final = [load_file(run / "models" / "node-1.safetensors") for run in (resumed, expected)]
    exported = [select_model(load_run_models(run, "round-5"), "node=1")[0] for run in (resumed, expected)]
    for one, other in (final, exported):
        torch.testing.assert_close(one, other, rtol=0, atol=1e-6)
