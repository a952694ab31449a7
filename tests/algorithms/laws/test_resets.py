"""What a loop writes between two steps counts once, under every method.

An outer momentum that takes a write for progress would carry the weights beyond it. Other anchors, `gut` and `ecd`
could multiply it too, and an overlapped exchange could undo it.
"""

from collections.abc import Callable, Iterable
from copy import deepcopy
from threading import Barrier
from time import sleep
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decentral.algorithms.streaming.pace import Pace
from decentral.experiment.run import simulate
from decentral.integrations.loop.session import Session
from decentral.interface import resets
from decentral.nn import RankPruning, SparseTraining
from tests.algorithms.laws.methods import build_settings, build_wrap_arguments, prepare_run
from tests.algorithms.laws.wrapped_cases import CASES, count_ranks, has_own_loop, run_on_ranks
from tests.integrations.loop.every_method import in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS

pytestmark = [IGNORE_NOTICES_OF_METHODS, pytest.mark.filterwarnings("ignore:.*the same first gradient")]

OVERLAP = {"order": "adapt-while-communicate"}
SCHEDULE = {"schedule": {"fragments_per_step": 1, "delay": 1}}
FURTHER: dict[str, dict[str, Any]] = {
    "sgp, overlapped": OVERLAP,
    "gradient-tracking, overlapped": OVERLAP,
    "qg-dsgdm, overlapped": OVERLAP,
    "qg-dsgdm, traveling": {"every": 4, "overlap": 4},
    "qg-dsgdm, streams": {"mixer": "streams"},
    "gasloc, mixed": {"every": 2, "momentum_of": "mixed", "outer_momentum": 0.5},
    "diloco, 16 bits": {"every": 2, "compression": "bf16"},
    "slowmo, no average": {"every": 2, "average": "none"},
    "streaming-diloco, scheduled": SCHEDULE,
}
ARGUMENTS = {
    # With a hub or tokens, a node's model is not the trained one, and the next job or visit replaces it.
    **{name: arguments for name, arguments in CASES.items() if has_own_loop(name)},
    **{name: {"algorithm": {"name": name.split(",")[0], **options}} for name, options in FURTHER.items()},
    "gt-hsgd": build_wrap_arguments("gt-hsgd"),
}
PLAIN_MEANS = ("streaming", "streaming, auto", "streaming, 2 bits", "streaming-diloco")
"""Cases that get `max_slowdown: 1`. Otherwise one rank's write would count by the timing of its steps."""
for case in PLAIN_MEANS:
    given = ARGUMENTS[case]["algorithm"]
    section = {"name": given} if isinstance(given, str) else given
    ARGUMENTS[case] = ARGUMENTS[case] | {"algorithm": section | {"max_slowdown": 1}}
AT_MOST_ONCE = {
    **dict.fromkeys(
        ("delayed-dsgd", "relay-sgd", "swift", "async-gradient-push"),
        "they mix with earlier models, which take back a part of any step",
    ),
    "sparseloco": "on a complete graph, a reset reaches the common anchor only through the compressor",
}
NOT_ALONE = {"slowmo, no average": "the share of a reset that gossip brings to a node is progress to its own momentum"}
"""Methods that need all nodes to write between the same two outer steps."""
NO_KEPT_MEAN = ("sgp", "epidemic", "robust", "monna")
"""Methods in which one node's change does not move the plain mean by its share."""
ASYNCHRONOUS_MOMENTUM = ("streaming", "streaming, 2 bits", "streaming-diloco")
"""An average across a reset gives nodes opposite momenta, which cancel only as far as the nodes sync equally often."""
QUICK = ["streaming", "streaming, scheduled", "diloco", "gasloc", "slowmo", "gut", "qg-gutm", "ecd", "dsgd, overlapped"]
QUICK += ["momentum-tracking", "sgp, overlapped", "gradient-tracking, overlapped"]


class Script:
    """A loop with matrices of ones, whose numbers all have the gradient 1. Its ranks keep in step."""

    def __init__(
        self,
        session: Session,
        arguments: dict[str, Any],
        barrier: Barrier,
        lr: float = 1e-7,
        dtype: torch.dtype = torch.float32,
    ) -> None:
        self.model = nn.ParameterList(torch.ones(4, 4, dtype=dtype) for _ in range(5))
        self.optimizer: Any = session.wrap(self.model, torch.optim.SGD(self.model.parameters(), lr), **arguments)[1]
        self.wrapped = session.find_wrapped(self.model)
        self._barrier = barrier

    @property
    def weights(self) -> Tensor:
        return torch.stack([*self.model]).detach().float()

    def set_gradients(self) -> None:
        for parameter in self.model:
            parameter.grad = torch.ones_like(parameter)

    def train(self, steps: Iterable[int], write: Callable[[int], object] = lambda _: None) -> Tensor:
        """Call `write` before each step, and return the weights after the last."""
        for step in steps:
            write(step)
            self._barrier.wait()
            self.optimizer.step(self.set_gradients)
            sleep(0.002 * self.wrapped.replica.is_asynchronous)
        return self.weights

    def finish(self) -> Tensor:
        """Return the weights once nothing is in flight."""
        self.wrapped.watcher.drain()
        return self.weights


@pytest.fixture(autouse=True)
def _no_standstills(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine a rank would copy the others' model, which changes the mean."""
    monkeypatch.setattr(Pace, "is_outdated", lambda *_: False)


def check_resets(name: str, dtype: torch.dtype = torch.float32) -> None:
    ranks = count_ranks(name) if name in CASES else 2
    barrier = Barrier(ranks, timeout=60)

    def work(session: Session) -> Tensor:
        script = Script(session, ARGUMENTS[name], barrier, dtype=dtype)
        whole, pruned, in_round, in_turn, alone = script.model
        rank = session.world.rank

        def write(step: int) -> None:
            if step == 5 + rank:
                in_turn.data.zero_()
            if step == 5:
                nn.init.zeros_(whole)
                pruned.data[:, 1] = 0
                alone.data.mul_(rank > 0)
                script.optimizer.begin_round()  # as `optimizer.steps` does before the loop's body
                in_round.data.zero_()

        script.train(range(18), write)
        return script.finish()

    whole, pruned, in_round, in_turn, alone = torch.stack(run_on_ranks(work, ranks)).mean(0)
    by_all = torch.cat([whole.flatten(), pruned[:, 1], in_round.flatten()])
    assert_between(by_all, 0, 1 if name in AT_MOST_ONCE else 0, name=name)
    assert_between(pruned[:, [0, 2, 3]], 1, 1)
    if name not in NOT_ALONE:
        # Until the last rank writes, gossip brings its old weights to the others.
        assert_between(in_turn, 0, 1, name=name)
        is_exact = name not in AT_MOST_ONCE and name not in NO_KEPT_MEAN
        assert_between(alone, *((1 - 1 / ranks,) * 2 if is_exact else (0, 1)), name=name)


def assert_between(weights: Tensor, low: float, high: float, *, name: str = "") -> None:
    """Allow for compression, and for the timing of the method `name`.

    On a busy machine, timing moves the mean by up to 0.2. A reset that is lost or repeated moves it by 1/3 or more.
    """
    tolerance = 0.3 if name in ASYNCHRONOUS_MOMENTUM else 0.1
    assert low - tolerance < weights.min() <= weights.max() < high + tolerance


@pytest.mark.long_except(*QUICK)
@pytest.mark.parametrize("name", ARGUMENTS)
def test_a_reset_counts_once(name: str) -> None:
    check_resets(name)


@pytest.mark.long_except("streaming, scheduled")
@pytest.mark.parametrize("name", QUICK)
def test_a_reset_of_16_bits_counts_once_if_the_host_cannot_look(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resets, "is_on_host", lambda _: False)
    check_resets(name, torch.bfloat16)


@pytest.mark.long_except("sparseloco")
@pytest.mark.parametrize("name", ["sparseloco", "streaming", "streaming, scheduled", "noloco", "gut", "ecd"])
def test_a_reset_counts_once_in_a_job_that_survives(name: str) -> None:
    barrier = Barrier(2, timeout=60)

    def work(session: Session) -> Tensor:
        script = Script(session, ARGUMENTS[name], barrier)
        script.train(range(12), lambda step: step == 3 and script.model[0].data.zero_())
        return script.finish()[0]

    assert_between(torch.stack(in_sessions(work, 2, survive=True)).mean(0), 0, 0)


@pytest.mark.long_except("streaming")
@pytest.mark.parametrize("name", ["streaming", "streaming, scheduled", "streaming-diloco", "diloco", "gut", "ecd"])
def test_a_reset_between_a_merge_and_a_checkpoint_counts_once(name: str) -> None:
    barrier = Barrier(2, timeout=60)

    def work(session: Session) -> Tensor:
        script = Script(session, ARGUMENTS[name], barrier)
        script.train(range(5))
        script.finish()
        script.model[0].data.zero_()
        weights = deepcopy(script.model.state_dict())
        state = script.wrapped.state_dict()
        resumed = Script(session, ARGUMENTS[name], barrier)
        resumed.model.load_state_dict(weights)
        resumed.wrapped.load_state_dict(state)
        resumed.train(range(8))
        return resumed.finish()[0]

    assert_between(torch.stack(run_on_ranks(work, 2)), 0, 0)


@pytest.mark.long_except("streaming, scheduled")
@pytest.mark.parametrize("name", ["streaming, scheduled", "diloco", "gasloc", "slowmo", "gut"])
def test_a_clamp_and_weights_that_are_put_back_leave_the_momentum_alone(name: str) -> None:
    barrier = Barrier(2, timeout=60)

    def work(session: Session) -> None:
        script = Script(session, ARGUMENTS[name], barrier, lr=0.1)
        free, clamped, swapped, *_ = script.model

        def write(step: int) -> None:
            clamped.data[0].clamp_(min=0.98)
            own = swapped.data.clone()
            swapped.data.fill_(100)
            if step == 5:
                script.wrapped.state_dict()
            swapped.data.copy_(own)

        expected = Script(session, ARGUMENTS[name], barrier, lr=0.1).train(range(12))
        assert torch.equal(script.train(range(12), write)[:, 1:], expected[:, 1:])
        assert free.max() < clamped[0].min()

    run_on_ranks(work, 2)


def test_rank_pruning_counts_once_in_a_wrapped_loop() -> None:
    barrier = Barrier(2, timeout=60)

    def work(session: Session) -> Tensor:
        script = Script(session, ARGUMENTS["streaming, scheduled"], barrier)
        script.model[0].data.copy_(torch.tensor([9.0, 1, 1, 1]).diag())
        sparse = SparseTraining(script.model, script.optimizer, RankPruning(energy=0.9, every=8))
        for _ in range(15):
            with sparse.training():
                script.set_gradients()
            script.optimizer.step()
        return script.weights[0, 1:]

    assert_between(torch.stack(run_on_ranks(work, 2)), 0, 0)


@pytest.mark.long_except("streaming")
@pytest.mark.parametrize("name", ["streaming", "streaming-diloco", "diloco", "gasloc", "noloco", "slowmo"])
def test_rank_pruning_counts_once_in_an_experiment(name: str) -> None:

    def run(method: str) -> Tensor:
        sparsity = {"name": "trp", "energy": 0.6, "every": 8}
        settings = build_settings(method, sparsity=sparsity, optimizer={"lr": 1e-7}, rounds=15)
        return next(simulate(prepare_run(settings), lambda _: None)[0].parameters())

    torch.testing.assert_close(run(name), run("dsgd"), rtol=0, atol=0.005)
