"""`ddp` and `none` leave a wrapped loop an ordinary one; on one node it gives the bits of the plain loop."""

import os
import subprocess
import sys
from contextlib import nullcontext
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed.algorithms.join import Join
from torch.optim import SGD

from decentral.errors import ConfigError
from decentral.integrations.loop.session import Session
from decentral.patches.ddp_internals import set_ignored_names
from decentral.runtime.replica.joint_model import JointModel
from decentral.runtime.replica.local_tensors import find_local_tensors
from tests.integrations.loop.features import FEATURES, Embedded, Feature, batches, mlp
from tests.integrations.loop.lone_models import compared, same

pytestmark = pytest.mark.usefixtures("_default_group")  # which `decentral.init` makes

QUICK_WITHOUT_MESSAGES = ("ordinary", "closure that is evaluated again", "accumulation", "scaler", "sparse gradients")
"""`none` has the rounds of `ddp`, which is quick with every kind of feature."""
VARIANTS = (
    *("step schedule", "cosine schedule", "lambda schedule of groups", "plateau schedule"),
    *("adamw", "fused adamw", "unused parameters", "several forwards", "zeroed in place", "float64"),
)
"""Features that a quick one contains, or of whose kind one is quick. `test_alone` has them all."""


@pytest.mark.filterwarnings("ignore:.*found no gradient")
@pytest.mark.long_except(
    *(f"{what}-ddp" for what, feature in FEATURES.items() if feature.model is not Embedded and what not in VARIANTS),
    *(f"{what}-none" for what in QUICK_WITHOUT_MESSAGES),
)
@pytest.mark.parametrize(
    ("feature", "algorithm"),
    [
        pytest.param(feature, algorithm, id=f"{what}-{algorithm}")
        for what, feature in FEATURES.items()
        for algorithm in ("ddp", "none")
        if feature.model is not Embedded
        or algorithm == "none"  # DDP adds the rows of sparse gradients in its own order
    ],
)
def test_a_wrapped_loop_is_the_plain_loop(feature: Feature, algorithm: str, session: Session) -> None:
    compared(feature, session, {"name": algorithm})


def wrap_ddp(session: Session, **options: Any) -> tuple[nn.Module, Any]:
    torch.manual_seed(0)
    model = mlp()
    return session.wrap(model, SGD(model.parameters(), lr=0.01, momentum=0.9), algorithm={"name": "ddp", **options})


def take_steps(model: nn.Module, optimizer: Any, seed: int, minibatches: int = 6) -> None:
    for inputs, targets in list(batches(seed=seed))[:minibatches]:
        optimizer.zero_grad()
        (model(inputs) - targets).square().mean().backward()
        optimizer.step()


def test_every_makes_one_step_of_several_minibatches(session: Session) -> None:
    torch.manual_seed(0)
    plain = mlp()
    plain_optimizer = SGD(plain.parameters(), lr=0.01, momentum=0.9)
    for number, (inputs, targets) in enumerate(batches(seed=3)):
        (plain(inputs) - targets).square().mean().backward()
        if number % 3 == 2:
            for parameter in plain.parameters():
                parameter.grad /= 3  # type: ignore[operator]
            plain_optimizer.step()
            plain_optimizer.zero_grad()
    model, optimizer = wrap_ddp(session, every=3)
    take_steps(model, optimizer, seed=3)
    assert same(model.state_dict(), plain.state_dict())


def test_gradients_that_await_their_step_are_saved(session: Session) -> None:
    model, optimizer = wrap_ddp(session, every=4)
    take_steps(model, optimizer, seed=3)  # two more than a step needs
    states = model.state_dict(), optimizer.state_dict(), session.find_wrapped(optimizer).state_dict()
    saved = deepcopy(states)  # torch's optimizers share the tensors of a state that they load
    again, other = wrap_ddp(session, every=4)
    again.load_state_dict(saved[0])
    other.load_state_dict(saved[1])
    session.find_wrapped(other).load_state_dict(saved[2])
    for each in ((model, optimizer), (again, other)):
        take_steps(*each, seed=4, minibatches=3)
    assert same(again.state_dict(), model.state_dict())


def test_what_would_lose_gradients_that_await_their_step_is_refused(session: Session) -> None:
    model, optimizer = wrap_ddp(session, every=2)
    take_steps(model, optimizer, seed=3, minibatches=1)
    model(torch.ones(1, 5)).sum().backward()
    model.zero_grad()
    with pytest.raises(
        ConfigError, match="gradients were cleared while `ddp` with `every` was accumulating 2 minibatches"
    ):
        optimizer.step()


def test_a_state_can_be_saved_after_an_optimizer_that_evaluates_the_loss_itself(session: Session) -> None:
    feature = FEATURES["closure that is evaluated again"]
    model, optimizer = session.wrap(*feature.start(), algorithm="ddp")
    feature.loop(model, optimizer)
    assert session.find_wrapped(optimizer).state_dict()["round"] == 6


def test_a_scaler_with_every_is_refused(session: Session) -> None:
    model, optimizer = wrap_ddp(session, every=2)
    scaler = torch.amp.GradScaler("cpu")
    scaler.scale(model(torch.ones(1, 5)).sum()).backward()  # type: ignore[no-untyped-call]
    with pytest.raises(ConfigError, match="found a GradScaler with the option `every` of ddp"):
        scaler.step(optimizer)


def test_a_factor_for_an_optimizer_without_a_rate_is_refused(session: Session) -> None:
    model = mlp()
    optimizer = SGD(model.parameters())
    optimizer.param_groups[0]["lr"] = None  # as in the Adafactor of transformers
    with pytest.raises(ConfigError, match="a factor of 3 for the learning rate of an optimizer that has none"):
        session.wrap(model, optimizer, algorithm="dsgd", rate_factor=3.0)


@pytest.mark.parametrize("algorithm", ["dsgd", "qg-dsgdm", "ddp"])
def test_a_factor_multiplies_the_rates_that_a_scheduler_sets(algorithm: str, session: Session) -> None:
    """A scheduler that was made before `wrap` knows the first rate, and sets the next ones by it."""
    models = []
    for factor, rate in ((1.0, 0.5**6), (4.0, 0.5**8)):  # whose products are exact
        torch.manual_seed(0)
        model = mlp()
        optimizer = SGD(model.parameters(), lr=rate)
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.5**step)
        _, stepped = session.wrap(model, optimizer, algorithm=algorithm, rate_factor=factor)
        # A method that takes the step itself never steps the optimizer that this scheduler watches.
        with pytest.warns(UserWarning, match=r"before `optimizer.step") if algorithm == "qg-dsgdm" else nullcontext():
            for inputs, targets in batches():
                stepped.zero_grad()
                (model(inputs) - targets).square().mean().backward()
                stepped.step()
                schedule.step()
        assert optimizer.param_groups[0]["lr"] == rate * 0.5**6
        models.append(model.state_dict())
    assert same(*models)


@pytest.mark.parametrize("algorithm", ["ddp", "dsgd"])
def test_the_join_of_ddp_is_refused_with_advice(algorithm: str, session: Session) -> None:
    """In both forms, the error says what a wrapped loop has in their place."""
    model: Any = mlp()
    session.wrap(model, SGD(model.parameters(), lr=0.1), algorithm=algorithm)
    with pytest.raises(ConfigError, match=r"decentral\.finish_steps"):
        model.join(throw_on_early_termination=True)
    with pytest.raises(ConfigError, match=r"decentral\.finish_steps"):
        Join([model])


def test_an_optimizer_of_only_local_parameters_is_refused(session: Session) -> None:
    with pytest.raises(ConfigError, match="all 4 parameters of the optimizer are outside the model or ignored by DDP"):
        session.wrap(mlp(), SGD(mlp().parameters(), lr=0.1), algorithm="ddp")


def test_ignored_tensors_are_found_in_compiled_and_joined_models_and_under_all_names() -> None:
    model = nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 1))
    model[1].weight = model[0].weight
    set_ignored_names(model, ["1.weight"])
    compiled = nn.ModuleDict({"_orig_mod": model})  # as torch.compile holds it
    found = find_local_tensors(JointModel([nn.Linear(1, 1), compiled]), SGD(model.parameters()))
    assert found.names == {"1._orig_mod.0.weight", "1._orig_mod.1.weight"}
    assert len(found.parameters) == 1


RANKS = Path(__file__).with_name("ddp_on_ranks.py")


def start_ranks(script: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2", str(script)]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100)


@pytest.mark.processes
@pytest.mark.long
def test_ranks_train_as_under_ddp() -> None:
    done = start_ranks(RANKS)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("all equal") == 2


@pytest.mark.processes
def test_a_layer_that_is_frozen_later_trains_as_under_ddp() -> None:
    done = start_ranks(RANKS.with_name("freezing_on_ranks.py"))
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("all equal") == 2


@pytest.mark.processes
def test_ignored_tensors_and_parameters_outside_the_model_stay_local() -> None:
    done = start_ranks(RANKS.with_name("local_tensors_on_ranks.py"))
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("all equal") == 2


UNEQUAL = """\
import decentral
import torch

decentral.init()
model = torch.nn.Linear(8, 1)
model, optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), lr=0.01), algorithm="ddp")
for _ in range(3 + decentral.rank()):
    optimizer.zero_grad()
    model(torch.ones(1, 8)).sum().backward()
    optimizer.step()
"""


@pytest.mark.processes
@pytest.mark.long
def test_a_rank_that_waits_for_one_that_has_ended_says_so_in_a_line(tmp_path: Path) -> None:
    """torch alone prints a traceback that ends in `Connection closed by peer`."""
    (tmp_path / "loop.py").write_text(UNEQUAL)
    done = start_ranks(tmp_path / "loop.py")
    assert done.returncode
    assert "decentral: node 0 finished after 3 steps, but node 1 takes more steps; take the same number" in done.stderr
    assert "Connection closed" not in done.stderr
