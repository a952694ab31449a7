"""Methods of the user's own, from the command line: a mistake is one line and exit code 2, whenever it shows."""

from pathlib import Path

import pytest

from decentral.runtime.planning import method_trial
from tests.cli.conftest import Command

OWN = """\
from dataclasses import dataclass

from decentral.interface.algorithm import Algorithm


@dataclass(frozen=True, kw_only=True)
class Replaces(Algorithm):
    is_asynchronous = {is_asynchronous}

    async def step(self, state, peer):
        loss, gradient = await peer.gradient(state.x)
        state.x = state.x - 0.1 * gradient
        return loss


@dataclass(frozen=True, kw_only=True)
class FailsLate(Algorithm):
    async def step(self, state, peer):
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        return loss if peer.round < 5 else los


@dataclass(frozen=True, kw_only=True)
class TrainsAlone(Algorithm):
    async def step(self, state, peer):
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        peer.mix_(state.x)
        return loss
"""


@pytest.mark.parametrize("is_asynchronous", [False, True])
def test_the_loops_find_it_too(
    decentral: Command, small: Path, monkeypatch: pytest.MonkeyPatch, is_asynchronous: bool
) -> None:
    """A large run, and an asynchronous method, are not tried before."""
    monkeypatch.setattr(method_trial, "MAX_NUMBERS", 0)
    module = f"replaces_{is_asynchronous}".lower()
    (small.parent / f"{module}.py").write_text(OWN.format(is_asynchronous=is_asynchronous))
    clock = ("-s", "clock={gradient_s: 0.01}") if is_asynchronous else ()
    result = decentral("simulate", str(small), "-s", f"algorithm={module}:Replaces", *clock)
    assert result.code == 2
    assert "decentral: Replaces gives state.x a new tensor" in result.err.splitlines()[-1]


def test_a_method_that_fails_in_a_later_round_is_named_in_one_line(decentral: Command, small: Path) -> None:
    (small.parent / "fails_late.py").write_text(OWN.format(is_asynchronous=False))
    result = decentral("simulate", str(small), "-s", "algorithm=fails_late:FailsLate")
    assert result.code == 2
    assert "fails_late.py:21: NameError" in result.err.splitlines()[-1]


@pytest.mark.parametrize("tried", [True, False])
def test_a_missing_await_is_told_with_its_line(
    decentral: Command, small: Path, monkeypatch: pytest.MonkeyPatch, tried: bool
) -> None:
    """It is refused, or in a run that is too large to be tried before, Python's warning has the place."""
    if not tried:
        monkeypatch.setattr(method_trial, "MAX_NUMBERS", 0)
    module = f"alone_{tried}".lower()
    (small.parent / f"{module}.py").write_text(OWN.format(is_asynchronous=False))
    result = decentral("simulate", str(small), "-s", f"algorithm={module}:TrainsAlone")
    assert result.code == (2 if tried else 0)
    assert f"{module}.py:29: coroutine 'Peer.mix_' was never awaited" in result.err
