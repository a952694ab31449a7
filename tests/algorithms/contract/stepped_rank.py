"""A rank's driver with the methods of a simulator, so that one test gives the same steps to both."""

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from decentral.interface.algorithm import State
from decentral.runtime.drivers.asynchronous import TimeOverError
from decentral.runtime.drivers.driver import AsynchronousRun, GradientFunction, Step
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.drivers.traced_steps import StepTracer
from decentral.runtime.launch.driver_building import build_driver
from decentral.runtime.launch.world import World
from decentral.runtime.node import Node
from decentral.runtime.node_building import build_node
from decentral.topology.topology import Topology


def run_step(node: Node, gradient: GradientFunction) -> Tensor:
    """Take a whole step of a node, with a function that answers its requests; return the loss `()`."""
    try:
        request = node.begin()
        while request is not None:
            request = node.answer(request.ask(gradient))
    except BaseException as error:
        node.abort(error)
        raise
    return node.loss


class SteppedRank:
    """Gives steps that the test has made to a `Node`; all other attributes are the driver's."""

    driver: RankDriver

    def __init__(self, driver: RankDriver, gradient: GradientFunction) -> None:
        local = SimpleNamespace(begin_round=lambda _: None)
        method: Any = SimpleNamespace(
            init=lambda x, _: State(x, local), resume=lambda *_: None, gossip_timing=None, is_asynchronous=False
        )  # type: ignore[arg-type]
        method.communicates = False  # so that the node has no guard against spikes
        peer: Any = SimpleNamespace(node=driver.hosted_nodes[0], processor=None, layout=())
        node = build_node(method, torch.zeros(1), peer, driver)
        node.prepare = lambda: False  # type: ignore[method-assign]  # a test with failures does that itself
        node.end_step = lambda loss: setattr(node, "loss", loss)  # type: ignore[method-assign]
        given: list[Step] = []
        node.register_step_hook(lambda *_: given.pop())
        vars(self).update(driver=driver, node=node, gradient=gradient, given=given)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.driver, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self.driver, name, value)

    def advance(self, steps: Mapping[int, Step], round: int) -> dict[int, Tensor]:
        ((number, step),) = steps.items()
        self.node.round = round
        self.given.append(step)
        return {number: run_step(self.node, self.gradient)}

    def run_asynchronous(self, run: AsynchronousRun) -> None:
        (number,), now_s = self.hosted_nodes, self.driver.now_s
        self.driver.gather({number: [0.0]})
        self.node.elapsed_s, self.node.serve = run.elapsed_s, lambda: run.serve(number)
        self.node.start_segment(getattr(run, "time_limit_s", float("inf")))
        has_time = True
        while has_time and (step := run.begin_step(number, now_s())) is not None:
            try:
                run.end_step(number, self.advance({number: step}, self.node.round)[number], now_s())
            except TimeOverError:
                has_time = False
            self.node.round += 1
            while now_s() >= run.next_snapshot_s():
                run.snapshot_models(now_s())
        self.node.drain()
        run.elapsed_s = self.node.elapsed_s


def build_rank(
    world: World, topology: Topology | None, gradient: GradientFunction, *arguments: Any, **keywords: Any
) -> Any:
    """Return what `build_driver` does, as a SteppedRank."""
    return SteppedRank(build_driver(world, topology, *arguments, **keywords), gradient)


def trace_rank(rank: Any, timeline: Any) -> Any:
    """Return a SteppedRank, whose steps are recorded from now on."""
    rank.node.tracer = StepTracer(timeline)
    return rank
