"""The training loop of methods with rounds, for every driver; evaluations do not count as training time."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from torch import Tensor

from decentral.errors import DivergedError
from decentral.experiment.training.hosted_nodes import HostedNodes
from decentral.experiment.training.snapshot import Snapshot
from decentral.interface.algorithm import State
from decentral.interface.fused import warm_up
from decentral.runtime.drivers.driver import Driver, Simulator
from decentral.runtime.handover import Handover
from decentral.runtime.node import Node
from decentral.runtime.simulator.surviving_rounds import SurvivingRoundSimulator
from decentral.runtime.transport.gpu.devices import synchronize

EvaluateFunction = Callable[..., None]
"""Called for evaluations as measure(rounds completed, training seconds, models by node, losses by node), not on the
training clock. If the averaged model is not the mean of these models, the results of `Algorithm.weighted_model` by node
follow. Keywords are `notes`, the method's `metrics`, and the results of `FinalCallback`."""

RoundCallback = Callable[[int, Callable[[], dict[int, Snapshot]]], None]
"""Called as boundary(rounds completed, function that takes a snapshot of each hosted node) before each round and after
the last, not on the training clock; may end the run by an exception."""


FinalCallback = Callable[[Mapping[int, State]], dict[str, Any]]
"""Called as conclude(states by node) after the last round, by all nodes together; returns keywords for `measure`."""


@dataclass(frozen=True)
class TrainingSchedule:
    """The length of training and the evaluation interval; the first and the last model are evaluated too."""

    rounds: int
    evaluate_every: int
    duration_s: float | None = None  # of an asynchronous run
    evaluate_every_s: float | None = None
    on_round: Callable[[int], None] = lambda _: None  # called with the number of completed rounds before each round
    on_time: Callable[[float], None] = lambda _: None  # of an asynchronous run: called with the time after each step

    def is_evaluation_due(self, round: int) -> bool:
        """Whether an evaluation follows this round."""
        return (round + 1) % self.evaluate_every == 0 or round + 1 == self.rounds


@dataclass
class _TrainingClock:
    """The seconds of training so far, which a node that comes back takes from its neighbor."""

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
    """Train the hosted nodes for some rounds.

    Args:
        start: `(d,)`, the initial model of every node.
        schedule: number of rounds and evaluation interval.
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
    first = nodes[driver.hosted_nodes[0]]
    clock = _TrainingClock()
    pending_losses = PendingLosses(not start.is_cpu)
    for node in nodes.values():
        node.last_round = schedule.rounds
        node.shared["clock"] = clock
    if saved:
        hosted.restore(nodes, saved)
        clock.seconds = max(saved[number].seconds for number in nodes)

    def evaluate(losses: Mapping[int, Tensor]) -> None:
        is_last = conclude is not None and first.round == schedule.rounds
        _evaluate(hosted, nodes, clock.seconds, losses, measure, conclude if is_last else None)

    boundary = boundary or (lambda *_: None)
    snapshots = partial(_take_snapshots, hosted, nodes, clock)
    is_evaluated = bool(saved)
    while first.round < schedule.rounds:
        # Before a checkpoint, which does not record what is left to forget.
        if not _prepare_all(driver, nodes) and not is_evaluated:
            evaluate({})
        if (round := first.round) == schedule.rounds:
            break
        boundary(round, snapshots)
        schedule.on_round(round)
        began = driver.read_clock()
        is_evaluated = True
        losses = hosted.run_round(nodes, round)
        pending_losses.add(round, losses)
        if schedule.is_evaluation_due(round):
            driver.synchronize()
            synchronize(start.device)
            pending_losses.check()
        clock.seconds += driver.read_clock() - began
        if schedule.is_evaluation_due(round):
            evaluate(losses)
    boundary(schedule.rounds, snapshots)
    return hosted.read_models(nodes)


def _prepare_all(driver: Driver, nodes: Mapping[int, Node]) -> bool:
    """Bring back nodes that were left out, and prepare the next step; return whether this process has come back."""
    if isinstance(driver, SurvivingRoundSimulator):
        for number, content in driver.bring_back(lambda neighbor: nodes[neighbor].hand_over().to_bytes()):
            nodes[number].take_over(Handover.from_bytes(content))
    returns = [node.prepare() for node in nodes.values()]
    return any(returns)


def _select_living(driver: Driver, nodes: Mapping[int, Node]) -> Mapping[int, Node]:
    is_simulated = isinstance(driver, SurvivingRoundSimulator)
    return {number: nodes[number] for number in driver.living_nodes} if is_simulated else nodes


def _evaluate(
    hosted: HostedNodes,
    nodes: Mapping[int, Node],
    seconds: float,
    losses: Mapping[int, Tensor],
    measure: EvaluateFunction,
    conclude: FinalCallback | None,
) -> None:
    algorithm = hosted.algorithm
    living = _select_living(hosted.driver, nodes)
    concluded = {} if conclude is None else conclude({number: node.state for number, node in living.items()})
    weighted = {number: hosted.weigh_model(node) for number, node in living.items()}
    shares = {number: share for number, share in weighted.items() if share is not None}
    first = living[min(living)]
    models = hosted.read_models(living)
    notes = algorithm.metrics(first.state)
    keywords = ({"notes": notes} if notes else {}) | concluded
    measure(first.round, seconds, models, losses, *([shares] if shares else []), **keywords)


def _take_snapshots(hosted: HostedNodes, nodes: Mapping[int, Node], clock: _TrainingClock) -> dict[int, Snapshot]:
    """Take snapshots from which all nodes can resume: if some are down, only models and optimizers of the living."""
    driver = hosted.driver
    driver.finish_exchanges()
    snapshots = {number: hosted.capture(node, node.round, clock.seconds) for number, node in nodes.items()}
    living = tuple(_select_living(driver, nodes))
    if len(living) == len(snapshots):
        return snapshots
    return {
        node: replace(snapshots[node if node in living else living[0]].for_another_node(), bytes_sent=own.bytes_sent)
        for node, own in snapshots.items()
    }


def is_worth_compiling(driver: Driver, x: Tensor, schedule: TrainingSchedule) -> bool:
    """Whether compiled sums save more time than their loading takes: not in short simulations, which are not timed."""
    sums = schedule.rounds * len(driver.hosted_nodes)
    return not isinstance(driver, Simulator) or sums * max(x.numel(), 10_000) > 1e8


@dataclass
class PendingLosses:
    """Losses that are not checked yet: on a GPU, checks wait for the next synchronization instead of forcing one."""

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
        if not math.isfinite(value := loss.item()):
            raise DivergedError.at(node, round, value)
