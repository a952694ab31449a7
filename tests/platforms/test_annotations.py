"""Users' annotations may name what only a type checker imports, which Python 3.14 allows without quotes."""

import sys
from pathlib import Path

import pytest

from tests.cli.conftest import Command
from tests.cli.conftest import decentral as decentral

DEFERRED = "" if sys.version_info >= (3, 14) else "from __future__ import annotations\n"
OWN = """
from dataclasses import dataclass
from typing import TYPE_CHECKING

import networkx
import torch

from decentral.interface import Algorithm

if TYPE_CHECKING:
    from torch import Tensor
    from torch.nn import Module

    from decentral.interface import Peer, State


def build(nodes: int, *, unused: Tensor | None = None) -> networkx.Graph:
    return networkx.cycle_graph(nodes)


class Descent(torch.optim.SGD):
    def __init__(self, params: list[Tensor], lr: float = 0.1) -> None:
        super().__init__(params, lr)


@dataclass(frozen=True, kw_only=True)
class Gossip(Algorithm):
    every: int = 1
    unused: Module | None = None

    async def step(self, state: State, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        await peer.mix_(state.x)
        return loss
"""
EXPERIMENT = """
nodes: 3
rounds: 2
data: quadratics
model: linear
optimizer: {name: annotated.Descent, lr: 0.01}
algorithm: {name: "annotated:Gossip", every: 2}
topology: ./annotated.py
"""


def test_annotations_need_not_be_evaluable(decentral: Command, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Under Python 3.14, `inspect.signature` evaluates them by default, which can raise a NameError."""
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "annotated.py").write_text(DEFERRED + OWN)
    (tmp_path / "annotated.yaml").write_text(EXPERIMENT)
    result = decentral("simulate", str(tmp_path / "annotated.yaml"), "--out", str(tmp_path / "run"))
    assert result.code == 0, result.err
