"""One schedule, run by the training loops themselves, with all invariants."""

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import cache, partial
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.data.minibatches import Batches
from decentral.experiment.training.asynchronous_loop import train_asynchronously
from decentral.experiment.training.hosted_nodes import HostedNodes
from decentral.experiment.training.loop import TrainingSchedule, train
from decentral.experiment.training.objective import Objective
from decentral.experiment.training.segments import SegmentPolicy
from decentral.interface.peer import LossAndGradient, Payload, Peer
from decentral.runtime.simulator import Scenario
from decentral.runtime.transport.survival.bridges import compute_bridge_weights
from tests.contract.problems import DIMENSION
from tests.fault_schedules.faulty_network import FaultyNetwork
from tests.fault_schedules.invariants import (
    MAX_STEPS,
    Delivery,
    Forgetting,
    Invariant,
    Quarantine,
    Recovery,
    View,
    require,
)
from tests.fault_schedules.ledgers import choose_ledgers
from tests.fault_schedules.methods import list_methods
from tests.fault_schedules.schedule import CALM_S, draw_schedule
from tests.fault_schedules.simulators import SurvivingAsynchronousSimulator, SurvivingMessageSimulator


class Recovered(Exception):  # noqa: N818  no error
    """Ends a run that has shown all that it has to."""


class Tally(Invariant):
    """Counts events, and the faults that had an effect."""

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.counts: Counter[str] = Counter()

    def on_fault(self, kind: str, node: int) -> None:
        self.counts[kind] += 1

    def on_event(self, at_s: float) -> None:
        self.counts["events"] += 1


class WatchedMethod:
    """A method whose states are entered in a view."""

    def __init__(self, view: View) -> None:
        self.view = view

    def init(self, x: Tensor, peer: Peer) -> Any:
        self.view.states[peer.node] = self.view.algorithm.init(x, peer)
        return self.view.states[peer.node]

    def __getattr__(self, name: str) -> Any:
        return getattr(self.view.algorithm, name)


class UntilRecovered(SegmentPolicy):
    def __init__(self, recovery: Recovery) -> None:
        self.recovery = recovery

    def is_requested(self) -> bool:
        return self.recovery.is_over

    def end_segment(self, *_: Any) -> None:
        raise Recovered


def combine(invariants: Sequence[Invariant]) -> Any:
    """Return an observer that tells all of them."""

    def tell(hooks: Sequence[Callable[..., None]], *arguments: Any) -> None:
        for hook in hooks:
            hook(*arguments)

    names = [name for name in dir(Invariant) if name.startswith("on_")]
    return SimpleNamespace(**{name: partial(tell, [getattr(each, name) for each in invariants]) for name in names})


def run_schedule(label: str, seed: int) -> tuple[Counter[str], Any]:
    """Run a method with the faults of a seed; return the counts of faults and events, and the models `(n, d)`.

    Raises:
        InvariantError: an invariant does not hold.
        DeadlockError: no node can go on.
    """
    method = list_methods()[label]
    schedule = draw_schedule(method, seed)
    topology, nodes = schedule.topology, range(schedule.topology.nodes)
    algorithm = method.algorithm.for_topology(topology)
    peers = {n: Peer(n, len(nodes), cache(partial(topology.row, n)), method.layout, seed, survives=True) for n in nodes}
    view = View(algorithm, schedule, peers, method.agrees)
    tally, recovery = Tally(view), Recovery(view)
    kinds = [Delivery, Quarantine, *choose_ledgers(method), *[Forgetting] * algorithm.is_asynchronous]
    observer = combine([tally, recovery, *(kind(view) for kind in kinds)])
    start, *optima = torch.from_numpy(3 * np.random.default_rng(seed).standard_normal((len(nodes) + 1, DIMENSION)))

    def compute_gradient(node: int, x: Tensor, *computation: object) -> LossAndGradient:
        gradient = x - optima[node] if view.now_s < CALM_S else torch.zeros_like(x)
        if not computation:
            observer.on_gradient(node, gradient.numpy())
        return LossAndGradient(x @ x, gradient)  # the loop refuses a loss that is not finite

    def decode(node: int, payload: Payload) -> Payload:
        return algorithm.decode_payload(payload, start, peers[node])

    def begin_round(round: int, _: Any) -> None:
        observer.on_round(round)
        if recovery.is_over:
            raise Recovered

    neighbors = [topology.neighbors(n) for n in nodes]
    weights = compute_bridge_weights(topology) if schedule.transport.heal else ()
    network = partial(FaultyNetwork, schedule.faults)
    scenario = Scenario(neighbors, schedule.transport, network, observer, decode, weights)
    simulator = SurvivingAsynchronousSimulator if algorithm.is_asynchronous else SurvivingMessageSimulator
    driver = simulator([partial(compute_gradient, n) for n in nodes], schedule.build_time(), scenario)
    view.cluster = driver.cluster
    objective = Objective(torch.nn.Module(), torch.dist, Batches(start, start, 1, seed, 0))  # computes nothing
    objective.layout = method.layout
    hosted = HostedNodes(WatchedMethod(view), driver, peers, dict.fromkeys(nodes, objective))
    length = TrainingSchedule(MAX_STEPS + 150, MAX_STEPS + 150)
    with closing(driver), suppress(Recovered):
        if algorithm.is_asynchronous:
            train_asynchronously(hosted, start, length, lambda *_, **__: None, UntilRecovered(recovery))
        else:
            train(hosted, start, length, lambda *_, **__: None, begin_round)
    require(recovery.is_over, f"at the end, {recovery.find_unmet()}")
    observer.on_end()
    return tally.counts, view.copy_models()
