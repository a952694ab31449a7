"""Every method of the registry that `wrap` takes, with options under which few steps reach all of its state."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, fields
from functools import cache
from typing import Any
from unittest.mock import DEFAULT, patch

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from decentral.algorithms.federated.server_method import ServerMethod
from decentral.algorithms.tokens.token_method import TokenMethod
from decentral.config.registry import METHODS, class_of
from decentral.integrations.loop.session import Session
from decentral.integrations.loop.wrapped_model import WrappedModel
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks

NODES = 3
EVERY = 3
WIRE = "shared-memory"
"""For tests that are not about a transport: between threads it takes half the time of gloo."""
SPARSE = {"compression": {"name": "top-k", "fraction": 0.3}, "consensus_step": 0.3}
OPTIONS: dict[str, dict[str, Any]] = {
    **dict.fromkeys(("choco", "beer", "motef", "sparseloco"), SPARSE),
    **{name: {"compression": "int8"} for name in ("dcd", "ecd")},
    "deepsqueeze": {"compression": "int8", "consensus_step": 0.3},
    "hierarchical": {"group": 1},
    "sparta": {"fraction": 0.3},
    "delayed-dsgd": {"delay": 2},
    "consensus-control": {"of": "qg-dsgdm", "target": 0.01},
    "robust": {"of": "qg-dsgdm", "aggregation": "mean"},
    "monna": {"f": 0},
}
NEED_SAMPLES = ("gt-hsgd", "lead-lsvrg", "trust-distillation", "feddf", "dp-sgd", "diff2")


def find_reason_to_leave_out(name: str) -> str | None:
    method = class_of(name)
    if method.uses_torch_ddp:
        return "needs torch's default process group, which threads cannot have; see test_beside_torch and ddp/"
    if name in NEED_SAMPLES or issubclass(method, ServerMethod):
        return "it needs samples, a closure or a server; see test_whole_registry"
    if method.is_asynchronous or issubclass(method, TokenMethod):
        return "its loop or its results differ from rank to rank; see test_whole_registry"
    return None


def _build_arguments(name: str) -> dict[str, Any]:
    every = {"every": EVERY} if any(field.name == "every" for field in fields(class_of(name))) else {}
    topology = "epidemic" if name == "epidemic" else "path"
    return {"algorithm": {"name": name, **every, **OPTIONS.get(name, {})}, "topology": topology}


CASES: dict[str, dict[str, Any]] = {
    **{name: _build_arguments(name) for name in METHODS if find_reason_to_leave_out(name) is None},
    "choco, overlapped": {"algorithm": {"name": "choco", "order": "adapt-while-communicate", **SPARSE}},
    "choco, copies by edge": {"algorithm": {"name": "choco", **SPARSE}, "topology": "base_k"},
    "fedavg, compressed": {"algorithm": {"name": "fedavg", "every": EVERY, "compression": "fp16"}},
    "sgp, delayed": {"algorithm": {"name": "sgp", "delay": 1}},
}
"""Arguments of `wrap`."""


@cache
def _draw_minibatch(seed: int, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
    inputs = torch.randn(16, 12, generator=torch.Generator().manual_seed(seed)).to(dtype)
    return inputs, inputs.sum(1, keepdim=True)


@dataclass
class Loop:
    """A user's loop on one rank, which fits a sum: the best weights are all 1."""

    model: nn.Module
    optimizer: Optimizer
    wrapped: WrappedModel

    @classmethod
    def start(
        cls,
        session: Session,
        arguments: dict[str, Any],
        weights: float = 0.0,
        lr: float = 0.02,
        dtype: torch.dtype | None = None,
    ) -> "Loop":
        model = nn.Sequential(nn.Linear(12, 4, bias=False, dtype=dtype))
        nn.init.constant_(model[0].weight, weights)  # type: ignore[arg-type]
        model, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), lr), **arguments)
        return cls(model, optimizer, session.find_wrapped(model))

    @property
    def weights(self) -> Tensor:
        return next(self.model.parameters()).detach().clone()

    def train(self, steps: Iterable[int], after_step: Callable[[], object] = lambda: None) -> Tensor:
        """Take the steps of these numbers, and return the weights."""
        for step in steps:
            inputs, sums = _draw_minibatch(100 * step + self.wrapped.world.rank, next(self.model.parameters()).dtype)
            self.optimizer.zero_grad()
            (self.model(inputs) - sums).square().mean().backward()
            self.optimizer.step()
            after_step()
        return self.weights


def in_sessions(work: Callable[[Session], Any], nodes: int = NODES, wire: str = WIRE, **transport: Any) -> list[Any]:
    """Return `work(session)` of each rank; `wire` and `transport` are keywords of `on_ranks`."""

    def run(world: World) -> Any:
        session = Session(world)
        try:
            return work(session)
        finally:
            session.close()

    # Both search the whole heap of the tests' process, which would take most of the time.
    with patch.multiple("decentral.integrations.loop.session", gc=DEFAULT, return_freed_memory=lambda: None):
        return on_ranks(nodes, run, wire=wire, **transport)
