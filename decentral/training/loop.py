"""The training loop of methods with rounds, for every driver; evaluations do not count as training time."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from torch import Tensor

from decentral.drivers.driver import Driver, Simulator, Step
from decentral.errors import DivergedError
from decentral.fused import warm_up
from decentral.interface.absence import begin_step
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.peer import Peer
from decentral.simulator.surviving_rounds import SurvivingRoundSimulator
from decentral.training.objective import Objective
from decentral.training.snapshot import Snapshot, capture, restore
from decentral.training.step_checks import check_step
from decentral.transport.devices import synchronize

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

    def is_evaluation_due(self, round: int) -> bool:
        """Whether an evaluation follows this round."""
        return (round + 1) % self.evaluate_every == 0 or round + 1 == self.rounds


@dataclass(frozen=True)
class HostedNodes:
    """The nodes that this process trains; peers and objectives are by node."""

    algorithm: Algorithm
    driver: Driver
    peers: Mapping[int, Peer]
    objectives: Mapping[int, Objective]

    def begin_step(self, node: int, state: State, round: int) -> Step:
        """Return a node's step of a round, with that round's learning rate and batch size."""
        peer, objective = self.peers[node], self.objectives[node]
        peer.round = round
        state.local.begin_round(round)
        objective.begin_step(round)
        begin = begin_step if objective.adaptive_batches is None else objective.adaptive_batches.step
        return begin(self.algorithm, state, peer)


def train(
    nodes: HostedNodes,
    start: Tensor,
    schedule: TrainingSchedule,
    measure: EvaluateFunction,
    boundary: RoundCallback,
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
    algorithm, driver, peers, objectives = nodes.algorithm, nodes.driver, nodes.peers, nodes.objectives
    for node, lost in driver.lost_neighbors.items():
        peers[node].lost = lost
    if start.is_cpu and is_worth_compiling(driver, start, schedule):
        warm_up(start.dtype)
    starts = own_starts or dict.fromkeys(driver.hosted_nodes, start)
    states = {node: algorithm.init(starts[node].clone(), peers[node]) for node in driver.hosted_nodes}
    models = {node: state.x for node, state in states.items()}
    completed, seconds = _resume(saved, states, objectives, driver) if saved else (0, 0.0)
    pending_losses = PendingLosses(on_gpu=start.device.type != "cpu")

    simulator = driver if isinstance(driver, SurvivingRoundSimulator) else None

    def snapshot(node: int) -> Snapshot:
        return capture(states[node], objectives[node], completed, seconds, driver.bytes_sent[node])

    def serialize(node: int) -> bytes:
        # Copies start from the initial model, which a new process draws otherwise if the user's model is not seeded.
        own, initial = snapshot(node), {"start": start} if algorithm.needs_common_init else {}
        return replace(own, tensors={**own.tensors, **initial}).to_bytes()

    def snapshots() -> dict[int, Snapshot]:
        taken = {node: snapshot(node) for node in driver.hosted_nodes}
        return _replace_missing(taken, simulator.living_nodes) if simulator else taken

    def evaluate(losses: Mapping[int, Tensor]) -> None:
        living = {n: states[n] for n in simulator.living_nodes} if simulator else states
        concluded = conclude(living) if conclude is not None and completed == schedule.rounds else {}
        shares = {n: share for n in living if (share := algorithm.weighted_model(states[n], peers[n])) is not None}
        notes = algorithm.metrics(states[min(living)])
        keywords = ({"notes": notes} if notes else {}) | concluded
        measure(completed, seconds, {n: models[n] for n in living}, losses, *([shares] if shares else []), **keywords)

    hosted, round, is_evaluated = driver.hosted_nodes[0], completed, bool(saved)
    while round < schedule.rounds:
        if (back := driver.rejoin(round, schedule.rounds, partial(serialize, hosted))) is not None:
            round = completed = min(back.round, schedule.rounds)
            if back.snapshot is not None:
                seconds = restart_node(nodes, states, start, Snapshot.from_bytes(back.snapshot))
            is_evaluated = True
            continue
        for node, content in simulator.bring_back(serialize) if simulator else ():
            restart_node(nodes, states, start, Snapshot.from_bytes(content), node)
        for node in driver.hosted_nodes:  # before a checkpoint, which does not record what is left to forget
            for neighbor in driver.take_losses(node):
                algorithm.forget(states[node], neighbor)
        if not is_evaluated:
            evaluate({})
            is_evaluated = True
        boundary(round, snapshots)
        schedule.on_round(round)
        began = driver.read_clock()
        losses = driver.advance(
            {node: nodes.begin_step(node, states[node], round) for node in driver.hosted_nodes}, round
        )
        check_step(algorithm, states, models, losses)
        pending_losses.add(round, losses)
        if schedule.is_evaluation_due(round):
            driver.synchronize()
            synchronize(start.device)
            pending_losses.check()
        seconds += driver.read_clock() - began
        round = completed = round + 1
        if schedule.is_evaluation_due(round - 1):
            evaluate(losses)
    boundary(schedule.rounds, snapshots)
    return models


def restart_node(
    nodes: HostedNodes, states: dict[int, State], start: Tensor, snapshot: Snapshot, node: int | None = None
) -> float:
    """Start a node, by default the only hosted one, anew from a neighbor's model; return its training seconds."""
    if node is None:
        (node,) = nodes.driver.hosted_nodes
    nodes.driver.take_losses(node)  # the state is new
    x = states[node].x
    start.copy_(snapshot.tensors.get("start", start))
    states[node] = nodes.algorithm.init(x.copy_(start), nodes.peers[node])
    restore(snapshot.for_another_node(), states[node], nodes.objectives[node])
    return snapshot.seconds


def _replace_missing(snapshots: dict[int, Snapshot], living: tuple[int, ...]) -> dict[int, Snapshot]:
    """Return snapshots from which all nodes can resume: if some are down, only models and optimizers of the living."""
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


def _resume(
    saved: Mapping[int, Snapshot], states: Mapping[int, State], objectives: Mapping[int, Objective], driver: Driver
) -> tuple[int, float]:
    """Restore the hosted nodes; return the number of rounds completed and the training seconds so far."""
    for node, state in states.items():
        restore(saved[node], state, objectives[node])
        driver.bytes_sent[node] = saved[node].bytes_sent
    first = saved[driver.hosted_nodes[0]]
    return first.round, max(saved[node].seconds for node in driver.hosted_nodes)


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
