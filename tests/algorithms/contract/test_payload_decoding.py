"""`decode_payload` shows the numbers of compressed messages, and refuses bytes that are no message."""

from dataclasses import replace
from itertools import product
from typing import Any

import numpy as np
import pytest
import torch

from decentral.algorithms import ALGORITHMS
from decentral.compression import Compressor
from decentral.interface.peer import Computation, Mix, Payload, Peer
from tests.algorithms.contract.cases import CASES, HALF, SHARED
from tests.algorithms.contract.problems import DIMENSION, LAYOUTS, Quadratics
from tests.algorithms.contract.runs import peer_at, sgd
from tests.compression.entries import DTYPES, KEY, LAYOUT, OPTIONS, SIZE, decoded, drawn, made
from tests.topology.topologies import named

RING = named("ring", 3)
COMPRESSING = [
    name for name in CASES if ALGORITHMS[name].survives and "compression" in ALGORITHMS[name].__dataclass_fields__
]


def build_method(name: str, compression: Any) -> Any:
    settings = {**next(iter(CASES[name].values())).settings, "compression": compression}
    settings |= {"group": 1} if "group" in settings else {}  # members would first exchange their gradients
    return ALGORITHMS[name](local=sgd(0.1), **settings)


def build_peer(layout: Any = LAYOUTS["one block"]) -> Peer:
    return replace(peer_at(RING, 0, layout), seed=KEY.seed, round=KEY.round, survives=True, static=False)


def capture_payload(algorithm: Any, peer: Peer) -> Payload:
    """What a node sends to node 1 first."""
    state = algorithm.init(torch.zeros(DIMENSION, dtype=torch.float64), peer)
    state.x.add_(1)
    step = algorithm.step(state, peer)
    effect = step.send(None)
    while isinstance(effect, Computation):
        effect = step.send(Quadratics.draw(1).gradient(0)(effect.at))
    step.close()
    return (effect.x,) if isinstance(effect, Mix) else tuple(effect.messages.to[1])


@pytest.mark.parametrize("name", COMPRESSING)
def test_what_a_method_sends_is_decoded(name: str) -> None:
    """Shared random indices are only read with the sender's round and stream."""
    algorithm, peer = (
        build_method(name, {"dsgd": "bf16", "lead": HALF, "lead-lsvrg": HALF}.get(name, SHARED)),
        build_peer(),
    )
    payload, x = capture_payload(algorithm, peer), torch.empty(DIMENSION, dtype=torch.float64, device="meta")
    vectors = algorithm.decode_payload(payload, x, replace(peer, node=1))
    assert [(vector.shape, vector.dtype) for vector in vectors] == [(x.shape, x.dtype)] * len(payload)
    assert vectors[0].any()
    for last in ((), (payload[-1][:-1],), (torch.full_like(payload[-1], 255),)):
        with pytest.raises(ValueError, match=r"^found "):
            algorithm.decode_payload((*payload[:-1], *last), x, peer)


def test_plain_models_stay_as_they_are() -> None:
    payload = (drawn(DIMENSION),)
    for algorithm in (build_method("dsgd", "none"), ALGORITHMS["d2"](local=sgd(0.1))):
        assert algorithm.decode_payload(payload, payload[0], build_peer()) is payload


def check_bounds(compressor: Compressor, message: torch.Tensor, expected: torch.Tensor) -> None:
    """Decoding writes the whole vector, and nothing beside it."""
    memory = torch.full((3, len(expected)), 7.0, dtype=expected.dtype)
    compressor.decode(message, memory[1], KEY)
    assert np.array_equal(memory[1].numpy(), expected.numpy(), equal_nan=True)
    assert (memory[::2] == 7).all()


@pytest.mark.parametrize(
    ("sizes", "dtypes", "trials"),
    [([SIZE], DTYPES[:1], 5), pytest.param([1, DIMENSION, SIZE], DTYPES, 15, marks=pytest.mark.long)],
)
def test_random_bytes_are_decoded_or_refused(sizes: list[int], dtypes: list[torch.dtype], trials: int) -> None:
    random, flaws = np.random.default_rng(0), []
    for name, size, dtype in product(OPTIONS, sizes, dtypes):
        algorithm, peer = build_method("dcd", OPTIONS[name]), build_peer(LAYOUT if size == SIZE else ())
        compressor, x = made(name, size, dtype), drawn(size, dtype)
        valid = compressor.encode(x, compressor.allocate_message(), KEY)
        assert torch.equal(algorithm.decode_payload((valid,), x, peer)[0], decoded(compressor, x)), name
        for trial in range(trials):
            message, places = valid.clone(), random.permutation(len(valid))[: trial % 5 or None]  # a few bytes, or all
            message.numpy()[places] = random.integers(256, size=len(places))
            try:
                (vector,) = algorithm.decode_payload((message,), x, peer)
            except ValueError as error:
                flaws.append(str(error))
            else:
                check_bounds(compressor, message, vector)
    assert {flaw.split()[0] for flaw in flaws} == {"found"}
