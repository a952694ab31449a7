"""Parameters of bfloat16 and float16 are mixed in float32, and mixing loses none of their training.

Mixing in their own dtype would round away the step of one node among three. Experiments have no such parameters: they
convert every model to float32 or float64.
"""

from copy import deepcopy
from functools import partial

import pytest
import torch
from torch import Tensor

from decentral.integrations.loop.session import Session
from tests.algorithms.laws.half_precision import GAP, SIZE, STARTS, Loop, draw_rare_steps
from tests.algorithms.laws.methods import IN_OWN_LOOPS, build_wrap_arguments, run_in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS

pytestmark = IGNORE_NOTICES_OF_METHODS


EXCEPTIONS: dict[str, str] = {}
"""Methods that lose training, each with the reason."""


def draw_noisy_steps(size: int, generator: torch.Generator) -> Tensor:
    return 0.5 + torch.randn(size, generator=generator)


def draw_weights(size: int) -> Tensor:
    return 0.02 * torch.randn(size, generator=torch.Generator().manual_seed(0))


@pytest.mark.long
@pytest.mark.parametrize(("dtype", "wire"), [(torch.bfloat16, "gloo"), (torch.float16, "shared-memory")], ids=str)
def test_mixing_loses_no_training(dtype: torch.dtype, wire: str) -> None:
    def measure_progress(session: Session, name: str, dtype: torch.dtype, start: float) -> float:
        weights = torch.full((SIZE,), start, dtype=dtype)
        loop = Loop.wrap(session, weights, partial(torch.optim.SGD, lr=GAP), **build_wrap_arguments(name))
        weights, x = loop.train(range(8), draw_rare_steps), session.find_wrapped(loop.model).model.x
        assert torch.equal(weights, x.to(dtype))
        return (start - x.double()).mean().item()

    measure = partial(measure_progress, start=STARTS[dtype])
    narrow = run_in_sessions(IN_OWN_LOOPS, partial(measure, dtype=dtype), wire)
    wide = run_in_sessions(IN_OWN_LOOPS, partial(measure, dtype=torch.float32))
    shares = {name: sum(narrow[name]) / sum(wide[name]) for name in IN_OWN_LOOPS}
    assert {name: share for name, share in shares.items() if not abs(share - 1) < 0.02}.keys() == EXCEPTIONS.keys()


def test_adam_makes_the_progress_that_it_makes_without_messages() -> None:
    start = draw_weights(4 * SIZE).bfloat16()

    def measure_progress(session: Session, name: str) -> float:
        loop = Loop.wrap(session, start, partial(torch.optim.AdamW, lr=1e-4, weight_decay=0), algorithm=name)
        return (start.float() - loop.train(range(20), draw_noisy_steps)).mean().item()

    progress = run_in_sessions(["none", "dsgd"], measure_progress)
    assert sum(progress["dsgd"]) > 0.98 * sum(progress["none"]) > 0


@pytest.mark.parametrize("order", ["adapt-then-combine", "adapt-while-communicate"])
def test_gossip_sends_16_bits_and_keeps_equal_models(order: str) -> None:
    def count_bytes(session: Session, dtype: str) -> int:
        start, algorithm = draw_weights(SIZE).to(getattr(torch, dtype)), {"name": "dsgd", "order": order}
        loop = Loop.wrap(session, start, partial(torch.optim.SGD, lr=0), algorithm=algorithm)
        assert torch.equal(loop.train(range(3), draw_noisy_steps), start)
        return session.find_wrapped(loop.model).driver.bytes_sent[session.world.rank]

    sent = run_in_sessions(["float32", "bfloat16", "float16"], count_bytes)
    assert sent["float32"][0] - 3 * 2 * 2 * SIZE == sent["bfloat16"][0] == sent["float16"][0]


@pytest.mark.long_except("choco")
@pytest.mark.parametrize("method", ["dsgd", "choco", "gradient-tracking"])
def test_a_resumed_loop_has_the_same_bits_in_any_order_of_loading(method: str) -> None:
    def compare(session: Session, name: str) -> None:
        build = partial(torch.optim.AdamW, lr=1e-4)
        wrap = partial(Loop.wrap, session, draw_weights(SIZE).bfloat16(), build, **build_wrap_arguments(name))
        whole = wrap()
        whole.train(range(3), draw_noisy_steps)
        saved = deepcopy([part.state_dict() for part in (*whole[1:], session.find_wrapped(whole.model))])
        assert {tensor.dtype for tensor in saved[1]["state"][0].values() if tensor.dim()} == {torch.bfloat16}
        end = whole.train(range(3, 6), draw_noisy_steps)
        for direction in (1, -1):
            loop = wrap()
            for part, state in [*zip((*loop[1:], session.find_wrapped(loop.model)), saved, strict=True)][::direction]:
                part.load_state_dict(deepcopy(state))
            assert torch.equal(loop.train(range(3, 6), draw_noisy_steps), end)

    run_in_sessions([method], compare, wire="gloo")


def test_a_state_of_16_bits_from_release_4489214_is_widened() -> None:
    def resume(session: Session, name: str) -> None:
        start = draw_weights(SIZE).bfloat16()
        loop = Loop.wrap(session, start, torch.optim.AdamW, algorithm=name)
        wrapped, one = session.find_wrapped(loop.model), torch.ones((), dtype=torch.float64)
        saved = {key: wrapped.state_dict()[key] for key in ("node", "nodes", "method")}
        fields = {"weight": one, "told": [(start.clone(), one.clone())], "next_round": 0}
        wrapped.load_state_dict(saved | {"version": 1, "round": 5, "algorithm": fields})
        loop.train(range(1), draw_noisy_steps)
        assert wrapped.replica.state.told[0][0].dtype == torch.float32  # type: ignore[attr-defined]

    run_in_sessions(["sgp"], resume)


def test_loaded_weights_have_no_remainders() -> None:
    """Ranks that load the same weights would otherwise start a method from different vectors."""

    def load(session: Session, name: str) -> None:
        start = draw_weights(SIZE).bfloat16()
        loop = Loop.wrap(session, start, partial(torch.optim.SGD, lr=1e-4), **build_wrap_arguments(name))
        loop.train(range(3), draw_noisy_steps)
        loop.model.load_state_dict({"weight": start[None]})
        loop.train(range(1), lambda size, generator: torch.zeros(size))
        assert torch.equal(session.find_wrapped(loop.model).model.x, start.float())

    run_in_sessions(["choco", "qg-dsgdm"], load)


def test_a_weight_that_the_user_sets_has_no_remainder() -> None:
    """It would bring a pruned weight back."""

    def prune(session: Session, name: str) -> None:
        loop = Loop.wrap(session, draw_weights(SIZE).bfloat16(), torch.optim.SGD, algorithm=name)
        loop.train(range(3), draw_noisy_steps)
        loop.model.weight.data.zero_()
        assert not loop.train(range(1), lambda size, generator: torch.zeros(size)).any()

    run_in_sessions(["dsgd"], prune)
