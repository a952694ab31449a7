"""Slips in a user's own algorithm, as people type them: each is one line that says where it is and what to write."""

import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

from decentral.config.user_code import import_function
from decentral.errors import ConfigError
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.interface.peer import Block, Peer
from decentral.runtime.planning.method_loading import bind_to_graph, build_user_algorithm
from decentral.runtime.planning.method_trial import try_method
from tests.algorithms.contract.problems import graph

RIGHT = """from dataclasses import dataclass
from decentral import Algorithm, Peer, State

@dataclass(frozen=True, kw_only=True)
class Own(Algorithm):
    beta: float = 0.9

    async def step(self, state: State, peer: Peer):
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        await peer.mix_(state.x)
        return loss
"""
INIT = """
    def init(self, x, peer):
        return Mine(x=x, local=self.local.bind(x, peer.layout))

@dataclass
class Mine(State):
    last: int = 0
"""
AT = ("algorithm",)


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., None]]:
    """Write the text of a method to a file, and build and try it as `decentral check` does."""
    monkeypatch.setattr(sys, "path", list(sys.path))

    def run(text: str, **options: Any) -> None:
        (tmp_path / "own_slip.py").write_text(text)
        ring, local = graph("ring-8"), TorchOptimizerFactory(torch.optim.SGD, {"lr": 0.1})
        own = import_function("own_slip:Own", tmp_path, AT)
        method = bind_to_graph(build_user_algorithm(own, options, local, "own_slip:Own", AT), ring, AT)
        assert method is not None
        layout = (Block("weight", (3, 2), 0),)
        try_method(method, lambda node: Peer(node, 8, partial(ring.row, node), layout), 8, torch.zeros(6), True)

    yield run
    sys.modules.pop("own_slip", None)


@pytest.mark.parametrize("text", [RIGHT, RIGHT + INIT, RIGHT.replace("@dataclass(frozen=True, kw_only=True)\n", "")])
def test_a_right_method_passes(run: Callable[..., None], text: str) -> None:
    run(text)


@pytest.mark.parametrize(
    ("right", "slip", "said"),
    [
        ("peer.gradient", "peer.gradeint", "own_slip.py:9: AttributeError: 'Peer' object has no attribute 'gradeint'; "
         "did you mean 'gradient'?"),
        ("local.step", "local.stp", "'FlatOptimizer' object has no attribute 'stp'; did you mean 'step'?"),
        ("step(gradient)", "step(gradeint)", "NameError: name 'gradeint' is not defined; did you mean 'gradient'?"),
        ("step(gradient)", "step(gradient + state.last)", "no attribute 'last'; to keep more, let `init` return"),
        ("step(gradient)", "step(gradient); self.beta = 1", "own_slip.py:10: FrozenInstanceError: cannot assign"),
        ("        return loss\n", "", "Own.step returned None; it must return the minibatch loss"),
        ("return loss", "return loss, gradient", "Own.step returned a tuple; it must return the minibatch loss"),
        ("async def", "def", "own_slip.py:9: SyntaxError: 'await' outside async function; write `async def`"),
        ("= await", "=", "own_slip.py:9: TypeError: cannot unpack non-iterable coroutine object; write `await` before"),
        ("await peer.mix_(state.x)", "_ = await peer.exchange(state.x)", "takes a tuple of tensors, such as (x,), and "
         "got"),
        ("state.local.step(gradient)", "state.x = state.x - gradient", "Own gives state.x a new tensor"),
        ("(frozen=True, kw_only=True)", "", "TypeError: cannot inherit non-frozen dataclass from a "
         "frozen one; write @dataclass(frozen=True, kw_only=True)"),
        ("(Algorithm)", "", "own_slip:Own is <class 'own_slip.Own'>; it must be a class that extends"),
        ("(Algorithm)", "(State)", "cannot inherit frozen dataclass from a non-frozen one; only an Algorithm"),
        ("def step", "def stp", "Own has no step; required: `async def step(self, state, peer)`; rename 'stp'?"),
        ("state: State, peer: Peer", "peer: Peer, state: State", "Own defines step(self, peer, state); required: "
         "`async def step(self, state, peer)`"),
        (", peer: Peer", "", "Own defines step(self, state); required: `async def step(self, state, peer)`"),
        ("beta: float = 0.9", "def __init__(self): pass", "Own has an __init__ without `local`; remove the __init__"),
    ],
)  # fmt: skip
def test_a_slip_is_one_line(run: Callable[..., None], right: str, slip: str, said: str) -> None:
    assert right in RIGHT
    with pytest.raises(ConfigError) as caught:
        run(RIGHT.replace(right, slip))
    assert said in str(caught.value)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("right", "slip", "said"),
    [
        ("@dataclass\n", "", "Mine, which Own.init returns, is not a dataclass; write @dataclass above it"),
        ("return Mine", "Mine", "Own.init returned None; it must return a State"),
        ("def init", "async def init", "Own.init is `async def`; it must be a plain `def`"),
        ("x, peer)", "x)", "Own defines init(self, x); required: `def init(self, x, peer)`"),
    ],
)
def test_a_slip_in_the_state_is_one_line(run: Callable[..., None], right: str, slip: str, said: str) -> None:
    assert right in INIT
    with pytest.raises(ConfigError) as caught:
        run(RIGHT + INIT.replace(right, slip, 1))
    assert str(caught.value).startswith(said)


@pytest.mark.parametrize(
    ("right", "slip", "said"),
    [
        ("@dataclass(frozen=True, kw_only=True)\n", "", "write @dataclass(frozen=True, kw_only=True) above class Own"),
        ("beta: float", "beta", "give it a type: `beta: float = 0.9`"),
    ],
)
def test_an_option_that_is_none_says_how_to_declare_it(
    run: Callable[..., None], right: str, slip: str, said: str
) -> None:
    run(RIGHT, beta=0.5)
    sys.modules.pop("own_slip")
    with pytest.raises(ConfigError) as caught:
        run(RIGHT.replace(right, slip), beta=0.5)
    assert str(caught.value) == f"beta is not an option of Own yet; {said}"


@pytest.mark.parametrize(
    ("hook", "said"),
    [
        (
            "def for_topology(self, graph): return graph.nodez",
            "AttributeError: 'Topology' object has no attribute 'nodez'",
        ),
        ("def for_topology(self, graph): pass", "Own.for_topology returned None; it must return a method"),
    ],
)
def test_a_hook_that_fails_is_one_line(run: Callable[..., None], hook: str, said: str) -> None:
    with pytest.raises(ConfigError) as caught:
        run(f"{RIGHT}\n    {hook}\n")
    assert said in str(caught.value)
