"""What keeps a comparison with DDP fair: its all-reduce hides behind the backward pass, and streams share a line."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import decentral
from decentral.algorithms import ALGORITHMS
from decentral.config.resolved_methods import resolve_methods
from decentral.experiment.prediction.comparison import _replace_ddp
from decentral.interface.peer import Block, LossAndGradient, Peer
from decentral.runtime.simulator import ExchangeSimulator, SimulatedLink, VirtualTime
from tests.algorithms.contract.problems import graph
from tests.algorithms.contract.runs import sgd

DIGITS = {"nodes": 4, "rounds": 24, "data": "digits", "model": "linear", "topology": "complete", "diagnostics": []}


def time_step(name: str, options: dict[str, Any], link: SimulatedLink, buckets: int = 20) -> float:
    """Return the seconds of a step of two nodes, whose gradients of 20 by 20 numbers take 1 and 3 s."""
    time = VirtualTime([1.0, 3.0], lambda i, j: link, buckets=buckets)
    driver = ExchangeSimulator([lambda x: LossAndGradient(x[0], x.clone())] * 2, time)
    method = ALGORITHMS[name](local=sgd(0.1), **options)
    peers = [Peer(node, 2, graph("path-2").row, (Block("", (20, 20), 0),)) for node in range(2)]
    states = [method.init(torch.ones(400), peer) for peer in peers]
    for round in range(2 * options.get("every", 1)):
        for peer in peers:
            peer.round = round
        driver.advance(dict(enumerate(map(method.step, states, peers))), round)
    return time.elapsed_s / 2


@pytest.mark.parametrize(
    ("name", "options", "sums_bytes"),
    [
        ("allreduce", {}, [1600]),
        ("allreduce", {"compression": "fp16", "every": 3}, [800]),
        ("powersgd", {"rank": 2, "every": 2}, [160, 160]),
    ],
)
def test_gradients_take_as_long_as_a_queue_of_buckets(
    name: str, options: dict[str, Any], sums_bytes: list[int]
) -> None:
    gradients_s = 3.0 * options.get("every", 1)
    for bytes_s in (50, 500, 5000):
        free_s = 0.0
        for filled_s in np.linspace(gradients_s - 2, gradients_s, 21)[1:]:
            free_s = max(free_s, filled_s) + sum(sums_bytes) / 20 / bytes_s
        assert time_step(name, options, SimulatedLink(0.0, bytes_s)) == pytest.approx(free_s)
    assert time_step(name, options, SimulatedLink(0.25)) == pytest.approx(gradients_s + 0.5 * len(sums_bytes))
    assert time_step(name, options, SimulatedLink(0.0, 500), 1) == pytest.approx(gradients_s + sum(sums_bytes) / 500)


def test_a_prediction_keeps_the_options_of_ddp() -> None:
    for given, expected in [
        ({"compression": "fp16", "every": 4}, {"name": "allreduce", "compression": "fp16", "every": 4}),
        ({"compression": "low-rank", "rank": 2}, {"name": "powersgd", "compression": "none", "rank": 2, "every": 1}),
    ]:
        ddp, *_ = resolve_methods(decentral.load(DIGITS, algorithm={"name": "ddp", **given}).experiment)
        assert _replace_ddp(ddp).algorithm.model_dump() == expected


@pytest.mark.parametrize("lines", [{"rates": [80_000] * 4}, {"node_rate_bit_s": 80_000}], ids=["rates", "node"])
@pytest.mark.parametrize("delay", [0, 2])
@pytest.mark.long_except("2-rates")
def test_all_messages_of_scheduled_streams_share_a_line(delay: int, lines: dict[str, Any], tmp_path: Path) -> None:
    """Gradients take almost no time. Were each link a line of its own, the rate would be three times as high."""
    algorithm = {"name": "streaming", "keep_optimizer": True, "schedule": {"pass_steps": 2, "delay": delay}}
    clock = {"gradient_s": 1e-6, "rate_bit_s": None, "latency_s": 0, **lines}
    curves = decentral.simulate(DIGITS, algorithm=algorithm, clock=clock, evaluate_every=8, out=tmp_path / "run").curves
    sent = curves["bytes_sent"][2] - curves["bytes_sent"][1]
    load = sent.max() / (curves["seconds"][2] - curves["seconds"][1]) / 10_000
    # With `node_rate_bit_s`, a message does not fill a gap before one that was sent earlier in the round.
    assert (0.7 if "rates" in lines else 0.5) < load < 1.001
