"""The training loop of methods with rounds, in which all nodes take one step at a time.

`experiment/run.py` calls `train`, both in a simulator and on real processes. Evaluations and checkpoints do not count
as training time. In a node of several ranks all run the loop, and the first alone evaluates and saves.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, cast

from torch import Tensor

from decentral.errors import DivergedError
from decentral.experiment.loops.hosted_nodes import HostedNodes
from decentral.experiment.loops.snapshot import Snapshot
from decentral.interface.algorithm import State
from decentral.primitives.weighted_sum import warm_up
from decentral.runtime.drivers.driver import Driver, Simulator
from decentral.runtime.node import Node
from decentral.runtime.transport.gpu.devices import synchronize

EvaluateFunction = Callable[..., None]
"""Evaluates the models: `measure(rounds completed, training seconds, models by node, losses by node)`.

If the averaged model is not the plain mean of the models, a fifth argument has each node's result of
`Algorithm.weighted_model`. The keyword `notes` has the result of `Algorithm.metrics`, and a `FinalCallback` may add
more keywords. The call does not count as training time.
"""

RoundCallback = Callable[[int, Callable[[], dict[int, Snapshot]]], None]
"""Called before each round and after the last, to write checkpoints: `boundary(rounds completed, take_snapshots)`.

`take_snapshots()` returns a snapshot of each hosted node. The callback may end the run by raising an exception, and
does not count as training time.
"""

FinalCallback = Callable[[Mapping[int, State]], dict[str, Any]]
"""Called by all nodes after the last round: `conclude(states by node)` returns keywords for the last evaluation."""


@dataclass(frozen=True)
class TrainingSchedule:
    """The length of training and the evaluation interval; the first and the last model are evaluated too."""

    rounds: int
    evaluate_every: int
    duration_s: float | None = None  # if set, an asynchronous run ends after this time and not after `rounds`
    evaluate_every_s: float | None = None  # the evaluation interval of a run with `duration_s`
    on_round: Callable[[int], None] = lambda _: None  # called with the number of completed rounds before each round
    on_time: Callable[[float], None] = lambda _: None  # called with the time after each asynchronous step
    # Called with the round and the hosted models before they are averaged for the last time, which may fail.
    on_end: Callable[[int, Mapping[int, Tensor]], None] = lambda *_: None

    def is_evaluation_due(self, round: int) -> bool:
        """Whether an evaluation follows this round."""
        return (round + 1) % self.evaluate_every == 0 or round + 1 == self.rounds


@dataclass
class _TrainingClock:
    """The seconds of training so far; a node that rejoins after a failure takes them over from a neighbor."""

    seconds: float = 0.0

    def state_dict(self) -> dict[str, float]:
        return {"seconds": self.seconds}

    def load_state_dict(self, state_dict: Mapping[str, float]) -> None:
        self.seconds = state_dict["seconds"]


def train(
    hosted: HostedNodes,
    start: Tensor,
    schedule: TrainingSchedule,
    measure: EvaluateFunction,
    boundary: RoundCallback | None,
    saved: Mapping[int, Snapshot] | None = None,
    conclude: FinalCallback | None = None,
    own_starts: Mapping[int, Tensor] | None = None,
) -> dict[int, Tensor]:
    """Train the hosted nodes until `schedule.rounds` rounds are complete.

    Args:
        hosted: builds and steps the nodes of this process.
        start: `(d,)`, the initial model of every node.
        schedule: number of rounds and evaluation interval.
        measure: evaluates the models before the first round, and whenever the schedule says so.
        boundary: called between rounds, to write checkpoints.
        saved: by hosted node, the snapshots to resume from; by default the run starts anew.
        conclude: called before the last evaluation.
        own_starts: by hosted node, its initial model in place of `start`, if the nodes' models differ.

    Returns:
        The final model `(d,)` of each hosted node.

    Raises:
        ConfigError: `saved` is of another model or another program.
        DivergedError: a node's loss is not finite.
        LostNeighborError: a neighbor failed or timed out.
    """
    if start.is_cpu and hosted.mixes and is_worth_compiling(hosted.driver, start, schedule):
        warm_up(start.dtype)
    driver = hosted.driver
    nodes = hosted.build(own_starts or dict.fromkeys(hosted.peers, start))
    first_node = nodes[driver.hosted_nodes[0]]
    clock = _TrainingClock()
    pending_losses = PendingLosses(on_gpu=not start.is_cpu)
    for node in nodes.values():
        node.last_round = schedule.rounds
        node.shared["clock"] = clock
    if saved:
        hosted.restore(nodes, saved)
        clock.seconds = max(saved[number].seconds for number in nodes)

    def evaluate(losses: Mapping[int, Tensor]) -> None:
        is_last = first_node.round == schedule.rounds
        if is_last:
            hosted.first_rank.run(lambda: schedule.on_end(schedule.rounds, hosted.read_models(nodes)))
        last_call = conclude if is_last else None
        hosted.first_rank.run(partial(_evaluate, hosted, nodes, clock.seconds, losses, measure, last_call))

    def save(round: int) -> None:
        hosted.first_rank.save(partial(boundary or (lambda *_: None), round), snapshots)

    snapshots = partial(_take_snapshots, hosted, nodes, clock)
    is_initial_evaluation_due = not saved
    while first_node.round < schedule.rounds:
        # Preparing makes nodes forget lost neighbors. That must happen before a checkpoint, which does not record
        # the neighbors that are still to be forgotten.
        has_returned = _prepare_all(hosted, nodes)
        if is_initial_evaluation_due and not has_returned:
            evaluate({})
        round = first_node.round
        if round == schedule.rounds:  # a node may rejoin at the very end of the run
            break
        save(round)
        schedule.on_round(round)
        began = driver.read_clock()
        is_initial_evaluation_due = False
        losses = hosted.run_round(nodes, round)
        hosted.broadcast_buffers(round + 1)
        pending_losses.add(round, losses)
        if schedule.is_evaluation_due(round):
            driver.synchronize()
            synchronize(start.device)
            pending_losses.check()
        clock.seconds += driver.read_clock() - began
        if schedule.is_evaluation_due(round):
            evaluate(losses)
    save(schedule.rounds)
    return hosted.read_models(nodes)


def align_clocks_before(measure: EvaluateFunction, hosted: HostedNodes) -> EvaluateFunction:
    """Wrap `measure` so that it first sets each node's training time to that of the latest node, if tokens walk.

    A node that no token visits reaches an evaluation early, and waits there while the token's holder still trains. That
    wait is training time. Without it, no node's clock would have all of a token's steps.
    """

    def align(round: int, seconds: float, *args: Any, **kwargs: Any) -> None:
        rows = hosted.driver.gather({number: [seconds] for number in hosted.nodes})
        latest_s = max(own_s for (own_s,) in rows if not math.isnan(own_s))
        for node in hosted.nodes.values():
            cast(_TrainingClock, node.shared["clock"]).seconds = latest_s
        measure(round, latest_s, *args, **kwargs)

    return align if hosted.algorithm.passes_tokens and not hosted.algorithm.is_asynchronous else measure


def _prepare_all(hosted: HostedNodes, nodes: Mapping[int, Node]) -> bool:
    """Bring back nodes that were evicted, and prepare the next step; return whether this process has rejoined."""
    hosted.driver.restore_nodes(nodes)
    have_returned = [hosted.prepare(node) for node in nodes.values()]  # a list, so that `any` skips no node
    return any(have_returned)


def _select_living(driver: Driver, nodes: Mapping[int, Node]) -> Mapping[int, Node]:
    """Return the hosted nodes without those that have failed in a simulation."""
    return {number: nodes[number] for number in driver.stepping_nodes}


def _evaluate(
    hosted: HostedNodes,
    nodes: Mapping[int, Node],
    seconds: float,
    losses: Mapping[int, Tensor],
    measure: EvaluateFunction,
    conclude: FinalCallback | None,
) -> None:
    """Call `measure` with the models of the living nodes; see `EvaluateFunction` for its arguments."""
    algorithm = hosted.algorithm
    living = _select_living(hosted.driver, nodes)
    concluded = {} if conclude is None else conclude({number: node.state for number, node in living.items()})
    weighted = {number: hosted.weigh_model(node) for number, node in living.items()}
    shares = {number: share for number, share in weighted.items() if share is not None}
    first_node = living[min(living)]
    models = hosted.read_models(living)
    notes = algorithm.metrics(first_node.state)
    keywords = ({"notes": notes} if notes else {}) | concluded
    measure(first_node.round, seconds, models, losses, *([shares] if shares else []), **keywords)


def _take_snapshots(hosted: HostedNodes, nodes: Mapping[int, Node], clock: _TrainingClock) -> dict[int, Snapshot]:
    """Take a snapshot of each hosted node, from which the run can resume.

    If some simulated nodes are down, the snapshots hold only models and optimizers, and each node that is down gets the
    model and optimizer of the first living node.
    """
    driver = hosted.driver
    driver.finish_exchanges()
    snapshots = {number: hosted.capture(node, node.round, clock.seconds) for number, node in nodes.items()}
    living = tuple(_select_living(driver, nodes))
    if len(living) == len(snapshots):
        return snapshots
    reduced = {}
    for number, snapshot in snapshots.items():
        source = snapshot if number in living else snapshots[living[0]]
        reduced[number] = replace(source.for_another_node(), bytes_sent=snapshot.bytes_sent)
    return reduced


def is_worth_compiling(driver: Driver, x: Tensor, schedule: TrainingSchedule) -> bool:
    """Whether to load the compiled sums of `primitives/` before training a model like `x`.

    Real processes always load them, since their steps are timed. A simulation loads them only if it is long enough to
    win back the time of loading.
    """
    sums = schedule.rounds * len(driver.hosted_nodes)
    return not isinstance(driver, Simulator) or sums * max(x.numel(), 10_000) > 1e8


@dataclass
class PendingLosses:
    """Losses that are still to be checked for divergence.

    Reading a loss on a GPU forces a synchronization, so there the check waits until the loop synchronizes anyway.
    """

    on_gpu: bool
    _by_round: dict[int, Mapping[int, Tensor]] = field(default_factory=dict)

    def add(self, round: int, losses: Mapping[int, Tensor]) -> None:
        """Add a round's losses by node; on the CPU, `check` them at once."""
        self._by_round[round] = losses
        if not self.on_gpu:
            self.check()

    def check(self) -> None:
        """Raise DivergedError for the first pending loss that is not finite, in the order of rounds."""
        for round, losses in self._by_round.items():
            check_finite(losses, round)
        self._by_round.clear()


def check_finite(losses: Mapping[int, Tensor], round: int) -> None:
    """Raise DivergedError for the first node whose loss is not finite."""
    for node, loss in sorted(losses.items()):
        value = loss.item()
        if not math.isfinite(value):
            raise DivergedError.at(node, round, value)
