"""A loop that calls the `Replica` itself, without a watcher or a hook, gets the bits of `decentral.wrap`."""

from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import LambdaLR

from decentral.config.registry import METHODS, class_of
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.tasks.objective import flat_parameters
from decentral.integrations.loop.session import Session
from decentral.interface.peer import Gradient
from decentral.runtime.launch.world import World
from decentral.runtime.replica.flat_model import FlatModel
from decentral.runtime.replica.replica import Replica
from decentral.runtime.replica.user_optimizer import UserOptimizer
from tests.algorithms.contract.ranks import on_ranks
from tests.algorithms.laws.methods import NODES, prepare_run
from tests.integrations.loop.every_method import in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.integrations.loop.registry_script import ELSEWHERE, REFUSALS, WIRE, Script, choose_settings, choose_steps
from tests.integrations.loop.state.round_trip import write_and_read

pytestmark = IGNORE_NOTICES_OF_METHODS

FAMILIES = ("dsgd", "choco", "qg-dsgdm", "sa-srrw", "delayed-dsgd")
WRAPPABLE = [name for name in METHODS if name not in REFUSALS | ELSEWHERE]
WITH_ROUNDS = [name for name in WRAPPABLE if not class_of(name).is_asynchronous]
"""The other methods have no bits to compare, since the order of their messages depends on timing."""


class BareLoop:
    """What `Script` does, on a replica alone."""

    def __init__(self, world: World, prepared: PreparedRun) -> None:
        task = prepared.training_task
        factory = prepared.optimizer_factory
        self.module = task.build_module()
        self.loss = task.data.loss
        self.batches = task.build_batches(world.rank)
        self.optimizer = factory.constructor(self.module.parameters(), **factory.options)
        self.scheduler = LambdaLR(self.optimizer, factory.lr_factor)
        model = FlatModel(self.module, self.optimizer)
        local = UserOptimizer(self.optimizer, model)
        self.driver = prepared.plan.connect(world, model.x, model.layout, experiment_digest=1, run_index=0)
        peer = replace(prepared.build_peer(world.rank), layout=model.layout)
        self.replica = Replica(replace(prepared.algorithm, local=local), local, peer, self.driver)

    def take_round(self) -> None:
        replica = self.replica
        replica.begin()
        while replica.request is not None:
            if isinstance(replica.request, Gradient):  # and not the same minibatch again
                inputs, targets = self.batches.next()
            self.optimizer.zero_grad()
            loss = self.loss(self.module(inputs), targets)
            loss.backward()
            replica.step(loss)
        self.optimizer._opt_called = True  # a round without a gradient moves the learning rate too
        self.scheduler.step()

    def train(self, rounds: int) -> tuple[Tensor, Tensor]:
        """Return the node's model after a round, and the average of all nodes'."""
        while self.replica.round < rounds:
            self.take_round()
        self.replica.drain()
        return flat_parameters(self.module), self.replica.average()


def train_wrapped(prepared: PreparedRun, settings: dict[str, Any]) -> list[tuple[Tensor, Tensor]]:
    def work(session: Session) -> tuple[Tensor, Tensor]:
        script = Script(session, prepared, settings)
        script.train(settings["rounds"])
        return flat_parameters(script.model), script.average()

    return in_sessions(work, NODES, wire=WIRE)


@pytest.mark.long_except(*FAMILIES)
@pytest.mark.parametrize("name", WITH_ROUNDS)
def test_the_core_alone_trains_saves_resumes_and_averages_with_the_bits_of_wrap(name: str) -> None:
    settings = choose_settings(name)
    prepared = prepare_run(settings)

    def first_job(world: World) -> Any:
        loop = BareLoop(world, prepared)
        with closing(loop.driver):
            while loop.replica.round < choose_steps(name)[0]:
                loop.take_round()
            parts = loop.module, loop.optimizer, loop.scheduler, loop.replica
            return write_and_read([[part.state_dict() for part in parts], loop.batches.taken])

    saved = on_ranks(NODES, first_job, wire=WIRE)

    def second_job(world: World) -> tuple[Tensor, Tensor]:
        loop = BareLoop(world, prepared)
        states, loop.batches.taken = saved[world.rank]
        with closing(loop.driver):
            for part, state in zip((loop.module, loop.optimizer, loop.scheduler, loop.replica), states, strict=True):
                part.load_state_dict(state)
            return loop.train(settings["rounds"])

    found = on_ranks(NODES, second_job, wire=WIRE)
    torch.testing.assert_close(found, train_wrapped(prepared, settings), rtol=0, atol=0)
    assert not torch.equal(found[0][1], prepared.task.initial_vector())


@pytest.mark.long_except("ad-psgd")
@pytest.mark.parametrize(
    "name", [name for name in WRAPPABLE if name not in WITH_ROUNDS and class_of(name).works_on_request is not True]
)
def test_asynchronous_nodes_on_the_core_alone_move_as_under_wrap_and_have_one_average(name: str) -> None:
    settings = choose_settings(name)
    prepared = prepare_run(settings)

    def work(world: World) -> Tensor:
        loop = BareLoop(world, prepared)
        with closing(loop.driver):
            return loop.train(settings["rounds"])[1]

    averages = on_ranks(NODES, work, wire=WIRE)
    assert all(torch.equal(average, averages[0]) for average in averages)
    start = prepared.task.initial_vector()
    wrapped_average = train_wrapped(prepared, settings)[0][1]
    assert torch.cosine_similarity(averages[0] - start, wrapped_average - start, dim=0) > 0.2


def list_hooks(module: nn.Module, optimizer: torch.optim.Optimizer) -> list[str]:
    """Return the names of the hooks and of the attributes that a fresh module and optimizer lack."""
    owners = [*module.modules(), optimizer]
    hooks = [name for owner in owners for name, value in vars(owner).items() if name.endswith("hooks") and value]
    added = [name for layer in module.modules() for name in vars(layer) if name.startswith("__") or name == "no_sync"]
    on_gradients = [name for name, parameter in module.named_parameters() if parameter._post_accumulate_grad_hooks]
    return [*hooks, *added, *on_gradients]


def test_the_core_leaves_module_and_optimizer_without_hooks() -> None:
    settings = choose_settings("dsgd")
    prepared = prepare_run(settings)

    def on_core(world: World) -> list[str]:
        loop = BareLoop(world, prepared)
        with closing(loop.driver):
            loop.train(2)
        return list_hooks(loop.module, loop.optimizer)

    def wrapped(session: Session) -> list[str]:
        script = Script(session, prepared, settings)
        return list_hooks(script.model, script.optimizer.inner)

    assert on_ranks(NODES, on_core, wire=WIRE) == [[]] * NODES
    assert {"_forward_pre_hooks", "__reduce_ex__"} <= set(in_sessions(wrapped, NODES)[0])


def test_a_restart_records_no_graph() -> None:
    modes = []
    node = SimpleNamespace(restart=lambda _: modes.append(torch.is_grad_enabled()))
    Replica.restart(SimpleNamespace(node=node))
    assert modes == [False]
