"""Check a wrapped loop that prunes its model."""

from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from decentral.algorithms.gossip.masked_dsgd import MaskedDSGD
from decentral.experiment.run import simulate
from decentral.experiment.tasks.objective import flat_parameters
from decentral.integrations.loop.session import Session
from decentral.nn.sparse_training import SparseTraining
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks
from tests.experiment.preparation.local_settings.sparse_runs import SECTIONS
from tests.integrations.loop.ordinary_loops import NODES, prepared


def check_wrapped_loop(folder: Path, kind: str, algorithm: Any, device: str = "cpu") -> None:
    """Train in two loops, of which the second loads what the first has saved, and compare with the simulator."""
    options = {"lr": 0.1, "weight_decay": 0.01, "momentum": 0 if algorithm == "qg-dsgdm" else 0.9}
    more = {"sparsity": SECTIONS[kind], "optimizer": options, "model": {"name": "mlp", "hidden": [9]}}
    ready = prepared(folder, algorithm, **more)
    rule, expected = ready.task.sparsity, simulate(ready, lambda _: None)
    named = {"name": MaskedDSGD, "pruning": rule} if kind == "mask" else algorithm

    def work(world: World) -> tuple[Tensor, dict[str, Tensor]]:
        assert rule is not None
        session, batches = Session(world), ready.task.build_batches(world.rank)
        saved: list[Any] = []
        for steps in (5, 7):
            module = ready.task.build_module().to(device)
            inner = ready.optimizer_factory.constructor(module.parameters(), **options)
            model, optimizer = session.wrap(module, inner, algorithm=named, topology="ring")
            sparse = SparseTraining(model, optimizer, rule)
            parts: list[Any] = [model, optimizer, sparse, session.find_wrapped(model)]
            for part, state in zip(parts, saved, strict=False):
                part.load_state_dict(state)
            for _ in range(steps):
                inputs, targets = batches.next()
                with sparse.training():
                    torch.autograd.backward(cross_entropy(model(inputs.to(device)), targets.to(device)))
                optimizer.step()
                optimizer.zero_grad()
            saved = [part.state_dict() for part in parts]
        with session.find_wrapped(model).use_average(30), sparse.deployed():
            average = {name: tensor.cpu().clone() for name, tensor in model.state_dict().items()}
        session.close()
        with sparse.deployed():
            return flat_parameters(model).cpu(), average

    for node, (own, average) in enumerate(on_ranks(NODES, work, wire="shared-memory")):
        assert torch.equal(own, flat_parameters(expected[node]))
        torch.testing.assert_close(average, expected.averaged_model)
