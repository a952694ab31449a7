"""What DDP takes: several dtypes, several optimizers, a second stage, `no_sync`, and optimizers of other packages."""

import copy
import pickle
import warnings
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import SGD, AdamW, Optimizer

from decentral.errors import ConfigError
from decentral.integrations.loop.session import Session
from tests.integrations.loop.every_method import CASES, in_sessions
from tests.integrations.loop.features import batches, mlp
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.integrations.loop.state.round_trip import write_and_read


@pytest.fixture(autouse=True)
def _seeded() -> None:
    torch.manual_seed(0)


class TwoDtypes(nn.Module):
    def __init__(self, dtypes: tuple[torch.dtype, ...] = (torch.bfloat16, torch.float32, torch.bfloat16)) -> None:
        super().__init__()
        sizes = (5, 4), (4, 4), (4, 1)
        self.layers = nn.ModuleList(nn.Linear(*size, dtype=dtype) for size, dtype in zip(sizes, dtypes, strict=True))

    def forward(self, x: Tensor) -> Tensor:
        for layer in self.layers:
            x = layer(x.to(layer.weight.dtype))
        return x.float()


def train(model: nn.Module, *optimizers: Any, seed: int = 1) -> Tensor:
    for inputs, targets in batches(seed=seed):
        model.zero_grad()
        (model(inputs) - targets).square().mean().backward()
        for optimizer in optimizers:
            optimizer.step()
    return flatten(model)


def flatten(model: nn.Module) -> Tensor:
    return torch.cat([parameter.detach().flatten().double() for parameter in model.parameters()])


@pytest.mark.parametrize("algorithm", ["dsgd", "none"])
@pytest.mark.parametrize("middle", [torch.float32, torch.float16, torch.float64])
def test_several_dtypes_have_the_bits_of_a_plain_loop(algorithm: str, middle: torch.dtype, session: Session) -> None:
    plain = TwoDtypes((torch.bfloat16, middle, torch.bfloat16))
    model = copy.deepcopy(plain)
    wrapped = session.wrap(model, SGD(model.parameters(), 0.01, momentum=0.5), algorithm=algorithm)
    assert torch.equal(train(*wrapped), train(plain, SGD(plain.parameters(), 0.01, momentum=0.5)))
    assert [each.dtype for each in model.parameters()] == [each.dtype for each in plain.parameters()]


@IGNORE_NOTICES_OF_METHODS
@pytest.mark.long_except("choco")
@pytest.mark.parametrize("case", CASES)
def test_several_dtypes_train_merge_and_resume(case: str) -> None:
    first = TwoDtypes()

    def work(session: Session) -> tuple[Tensor, ...]:
        loops = [session.wrap(each := copy.deepcopy(first), SGD(each.parameters(), 0.01), **CASES[case]) for _ in "ab"]
        (model, optimizer), (resumed, other), rank = *loops, session.world.rank
        train(model, optimizer, seed=rank)
        saved = write_and_read([model.state_dict(), optimizer.state_dict(), session.find_wrapped(model).state_dict()])
        for holder, state in zip((resumed, other, session.find_wrapped(resumed)), saved, strict=True):
            holder.load_state_dict(state)
        return train(model, optimizer, seed=rank), train(resumed, other, seed=rank), unwrap(session, model)

    results = in_sessions(work)
    assert all(
        torch.equal(straight, resumed) and torch.equal(merged, results[0][2]) for straight, resumed, merged in results
    )
    assert (results[0][2] != flatten(first)).double().mean() > 0.1


def unwrap(session: Session, model: nn.Module) -> Tensor:
    session.unwrap(model)
    return flatten(model)


def build_muon_and_adamw(model: Any) -> list[Optimizer]:
    return [torch.optim.Muon([model[0].weight], 0.02), AdamW([model[0].bias, *model[2].parameters()], 0.02)]


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="Muon needs torch 2.9")
def test_two_optimizers_train_alike_as_a_list_and_one_by_one() -> None:
    first = mlp()

    def work(session: Session) -> None:
        (one, other, resumed), rank = (copy.deepcopy(first) for _ in "abc"), session.world.rank
        joint = session.wrap(one, build_muon_and_adamw(one))[1]
        apart = [session.wrap(other, optimizer)[1] for optimizer in build_muon_and_adamw(other)]
        assert torch.equal(train(one, joint, seed=rank), train(other, *apart, seed=rank))
        again = session.wrap(resumed, build_muon_and_adamw(resumed))[1]
        resumed.load_state_dict(one.state_dict())
        again.load_state_dict(write_and_read(joint.state_dict()))
        assert torch.equal(train(resumed, again, seed=rank), train(other, *apart, seed=rank))
        assert torch.equal(unwrap(session, resumed), unwrap(session, other))
        assert not vars(other).keys() - vars(first).keys()

    with warnings.catch_warnings():
        warnings.simplefilter("error")
        in_sessions(work, 2)


def test_optimizers_of_a_list_share_no_parameter(session: Session) -> None:
    model = mlp()
    with pytest.raises(ConfigError, match="found 2 parameters in more than one of the optimizers"):
        session.wrap(model, [SGD(model.parameters()), SGD(model[0].parameters())])


@pytest.mark.parametrize("way", ["unwrap", "wrap again"])
def test_a_second_stage_starts_from_the_average_and_trains_more(way: str) -> None:
    first = mlp()
    first[0].requires_grad_(False)

    def work(session: Session) -> tuple[Tensor, ...]:
        model, old = session.wrap(
            model := copy.deepcopy(first), AdamW(model[2].parameters()), algorithm={"name": "diloco", "every": 4}
        )
        own = train(model, old, seed=session.world.rank)
        if way == "unwrap":
            session.unwrap(model)
            old.add_param_group({"params": model[0].requires_grad_().parameters()})
        new = session.wrap(model, old if way == "unwrap" else AdamW(model.requires_grad_().parameters()))[1]
        start = flatten(model)
        with pytest.raises(ConfigError, match=r"the model was unwrapped.*step the optimizer that `wrap` returned last"):
            old.step()
        return own, start, train(model, new, seed=session.world.rank)

    (own, start, end), (other, _, other_end) = in_sessions(work, 2)
    torch.testing.assert_close(start, (own + other) / 2, rtol=0, atol=1e-7)
    assert (own - other).abs().max() > 1e-4
    assert (end != start).all()
    torch.testing.assert_close(end, other_end, rtol=0, atol=3e-3)


def test_another_optimizer_of_unfrozen_parameters_is_refused() -> None:
    def work(session: Session) -> None:
        (model := mlp())[0].requires_grad_(False)
        optimizer = session.wrap(model, SGD(model[2].parameters()))[1]
        train(model, optimizer, seed=session.world.rank)
        train(model.requires_grad_(), optimizer, SGD(model[0].parameters()), seed=session.world.rank)

    with pytest.raises(ConfigError, match=r"each would train its own: 0\.weight, 0\.bias"):
        in_sessions(work, 2)


def test_a_held_average_becomes_the_start_of_further_steps() -> None:
    def work(session: Session) -> tuple[Tensor, Tensor]:
        model, optimizer = session.wrap(
            model := mlp(), SGD(model.parameters(), 0.01), algorithm={"name": "diloco", "every": 4}
        )
        train(model, optimizer, seed=session.world.rank)
        session.find_wrapped(model).average.hold()
        held, optimizer.param_groups[0]["lr"] = flatten(model), 0.0
        return held, train(model, optimizer)

    (held, end), (other, _) = in_sessions(work, 2)
    assert torch.equal(held, other)
    assert torch.equal(held, end)


def test_no_sync_changes_nothing_and_is_not_saved(session: Session) -> None:
    plain = mlp()
    model, optimizer = session.wrap(model := copy.deepcopy(plain), SGD(model.parameters(), 0.01))
    with model.no_sync():
        assert torch.equal(train(model, optimizer), train(plain, SGD(plain.parameters(), 0.01)))
    assert b"decentral" not in pickle.dumps(model)


def step_with_closure(model: nn.Module, optimizer: Any, *, evaluates_first: bool) -> Tensor:
    for inputs, targets in batches():

        def closure(inputs: Tensor = inputs, targets: Tensor = targets) -> Tensor:
            optimizer.zero_grad()
            (loss := (model(inputs) - targets).square().mean()).backward()
            return loss

        if evaluates_first:
            closure()
        optimizer.step(closure)
    return flatten(model)


def use_schedule_free(model: nn.Module, optimizer: Any) -> Tensor:
    optimizer.train()
    train(model, optimizer)
    optimizer.eval()
    return flatten(model)


OTHERS: dict[str, tuple[Callable[[Any, Any], Optimizer], Callable[[nn.Module, Any], Tensor]]] = {
    "SAM": (
        lambda package, own: package.SAM(own, SGD, lr=0.01),
        lambda *both: step_with_closure(*both, evaluates_first=True),
    ),
    "Lion": (
        lambda package, own: package.Lion(own, 0.01),
        lambda *both: step_with_closure(*both, evaluates_first=False),
    ),
    "Lookahead": (lambda package, own: package.Lookahead(SGD(own, 0.01), k=2), train),
    "schedule-free": (lambda package, own: package.ScheduleFreeAdamW(own, 0.01), use_schedule_free),
}


@pytest.mark.long
@pytest.mark.parametrize("name", OTHERS)
def test_optimizers_of_another_package_have_the_bits_of_a_plain_loop(name: str, session: Session) -> None:
    package, (build, use), plain = pytest.importorskip("pytorch_optimizer"), OTHERS[name], mlp()
    model, optimizer = session.wrap(model := copy.deepcopy(plain), build(package, [*model.parameters()]))
    assert torch.equal(use(model, optimizer), use(plain, build(package, [*plain.parameters()])))
    optimizer.load_state_dict(optimizer.state_dict())


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:Full backward hook", "ignore:Secure RNG")
@pytest.mark.parametrize("wraps_first", [False, True])
@pytest.mark.parametrize("algorithm", ["dsgd", "allreduce"])
def test_opacus_works_in_both_orders_unless_gradients_are_sent(wraps_first: bool, algorithm: str) -> None:
    opacus = pytest.importorskip("opacus")

    def work(session: Session) -> Tensor:
        data = torch.utils.data.TensorDataset(torch.ones(256, 1), torch.full((256, 1), 2.0 * session.world.rank - 1))
        parts = (model := nn.Linear(1, 1, bias=False)), SGD(model.parameters(), 0.1)
        parts = session.wrap(*parts, algorithm=algorithm) if wraps_first else parts
        named = {"module": parts[0], "optimizer": parts[1], "data_loader": torch.utils.data.DataLoader(data, 32)}
        *parts, loader = opacus.PrivacyEngine().make_private(**named, noise_multiplier=1.0, max_grad_norm=1.0)
        model, optimizer = parts if wraps_first else session.wrap(*parts, algorithm=algorithm)
        for inputs, targets in (batch for _ in range(5) for batch in loader):
            optimizer.zero_grad()
            (model(inputs) - targets).square().mean().backward()
            optimizer.step()
        assert session.find_wrapped(optimizer) is session.find_wrapped(model)
        return flatten(model)

    if algorithm == "dsgd":
        assert all(abs(weight) < 0.8 for weight in in_sessions(work, 2))  # alone they reach -1 and 1
    else:
        with pytest.raises(ConfigError, match="would send gradients before they are clipped"):
            in_sessions(work, 2)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_a_local_head_on_a_16_bit_model_keeps_the_dtype_of_its_moments(dtype: torch.dtype) -> None:
    """A step with the mean gradient widens and rounds the moments of the shared parameters only."""

    def work(session: Session) -> set[torch.dtype]:
        body = nn.Linear(5, 4, dtype=torch.bfloat16)
        head = nn.Linear(4, 1, dtype=dtype)
        adamw = AdamW([*body.parameters(), *head.parameters()], 0.01)
        model, optimizer = session.wrap(body, adamw, algorithm="allreduce")
        for _ in range(2):
            optimizer.zero_grad()
            head(model(torch.ones(5, dtype=torch.bfloat16)).to(dtype)).sum().backward()
            optimizer.step()
        return {adamw.state[parameter]["exp_avg"].dtype for parameter in head.parameters()}

    assert in_sessions(work, 2) == [{dtype}] * 2
