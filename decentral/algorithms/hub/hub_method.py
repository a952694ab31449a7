"""Base of the centralized asynchronous baselines, in which one node, the hub, serves all others in a star.

Node 0, the hub, keeps the model x and computes no gradients; the M = n - 1 others compute, at their own `state.x`:

    the hub sends x to a node, which is a job
    the node computes a vector v from x, such as a gradient, and sends it back
    the hub updates x by v, which makes k the number of updates, and hands out the next job

Other jobs return meanwhile, so v belongs to an x that is tau = k - k' updates old, k' being their number when the job
was handed out. C jobs are outstanding at any time, M unless `concurrency` is given. The next job goes to:

    ready      the node that returned the last               fast nodes get more work items
    random     any, each as likely (Koloskova et al.)        a busy node does the job later
    shuffled   each node once, in random order, and so on    the same, and all get equally many (AsGrad)

With `wait_for` = b the hub hands out b jobs once b have returned (AsGrad's waiting); with b = C and random jobs that is
minibatch SGD. With `max_delay` it holds back results that would make another job exceed it. With `ready`, if the
other nodes got s > `max_slowdown` jobs each on average while one node did its job, that result counts 1 / s.

A step of the hub ends with every M gradients that have been computed for it, used or not. So R rounds take as many
gradients as R steps of all nodes, and learning rate schedules follow these rounds.

References: Mishchenko, Bach, Even and Woodworth 2022 (arXiv:2206.07638); Koloskova, Stich and Jaggi 2022
(arXiv:2206.08307); Islamov, Safaryan and Alistarh 2023 (AsGrad, arXiv:2310.20452).
"""

from abc import abstractmethod
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Literal, Self

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.asynchronous.asynchronous_method import AsynchronousMethod
from decentral.algorithms.hub.hub_state import HubState, Job, Result
from decentral.algorithms.sixteen_bits import SixteenBits, round_vector, widen
from decentral.config.resolved_methods import given
from decentral.errors import ConfigError
from decentral.interface.peer import Message, Peer
from decentral.seeding import build_turn_generator
from decentral.topology.stochastic_matrices import MatrixKind
from decentral.topology.topology import Topology

__all__ = ["HUB", "REFUSED", "HubMethod", "HubState", "Result"]

HUB = 0
REFUSED = 1
"""Kind of the message by which a node that has finished its steps returns a job; all others are vectors.

Its mark is 1 if the node keeps the job instead, which it has begun and will continue in the next segment.
"""


@dataclass(frozen=True, kw_only=True)
class HubMethod(AsynchronousMethod):
    """A method in which the hub hands out jobs to all other nodes."""

    beyond_paper: ClassVar[tuple[str, ...]] = ("compression",)
    has_idle_hub: ClassVar[bool] = True
    mixing: ClassVar[MatrixKind] = "symmetric"
    works_on_request: ClassVar[bool] = True
    never_waits: ClassVar[bool] = False
    uses_weights: ClassVar[bool] = False
    staleness_counts: ClassVar[str] = "updates of the parameter server's model since it assigned the work item"
    keeps_start_models: ClassVar[bool] = False
    """Whether the hub keeps the initial model of each outstanding job."""
    batches_results: ClassVar[bool] = False
    """Whether the hub reads all messages before an update, and each result frees its node for the next job at once."""

    assign: Literal["ready", "random", "shuffled"] = "ready"
    """Which node gets the next work item: the one that just returned a result, a random one, or each in a shuffled
    order. A work item for a busy node is queued."""
    concurrency: Annotated[int | None, Field(ge=1)] = None
    """C: number of outstanding work items. The default is one per node, except the parameter server. `assign: ready`
    requires this default."""
    wait_for: Annotated[int, Field(ge=1)] = 1
    """Number of results that must arrive before as many work items are assigned. Equal to `concurrency`, with `assign:
    random`, it gives minibatch SGD."""
    max_delay: Annotated[int | None, Field(ge=0)] = None
    """Maximum staleness of a gradient, in updates of the model. The parameter server waits for work items that would
    exceed it. null means no bound."""
    compression: SixteenBits = "none"
    """Send work items and results in 16 bits per element. The parameter server's model keeps its full precision."""

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:
        known = dict.fromkeys(
            ("assign", "concurrency", "wait_for", "max_delay", "every_s", *type(options).model_fields)
        )
        words = given(options, *(key for key in known if key not in ("name", "importance")))
        return [options.name, graph, *(word.removeprefix("assign=").removeprefix("rule=") for word in words)]

    @property
    def every(self) -> int:
        """Number of gradients per job."""
        return 1

    def describe_speed_bias(self) -> str:
        return "assign: ready, by which fast nodes get more work items" if self.assign == "ready" else ""

    def describe_traffic(self, nodes: int) -> str:
        own = f"the parameter server counts one step for every {nodes - 1} gradients that it receives"
        return f"{super().describe_traffic(nodes)}; {own}"

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        is_star = graph.neighbors(HUB) == (*range(1, graph.nodes),) and len(graph.edges) == graph.nodes - 1 > 0
        if not is_star or graph.schedule.period != 1:
            raise ConfigError(
                f"found {graph.name} with {graph.nodes} nodes and {len(graph.edges)} links; node {HUB} serves all "
                "others: use topology: star, with 2 nodes or more and no schedule"
            )
        return graph, ""

    def for_topology(self, graph: Topology) -> Self:
        others = graph.nodes - 1
        jobs = others if self.concurrency is None else self.concurrency
        if self.assign == "ready" and jobs != others:
            raise ConfigError(
                f"found concurrency: {jobs}; assign: ready requires one work item for each of {others} nodes; "
                "use assign: random or shuffled, or omit concurrency"
            )
        if self.wait_for > jobs:
            raise ConfigError(f"found wait_for: {self.wait_for}; required: at most the {jobs} outstanding work items")
        if self.max_delay is not None and not self.batches_results and self.max_delay < jobs - 1:
            raise ConfigError(
                f"found max_delay: {self.max_delay}; one of {jobs} outstanding work items becomes {jobs - 1} updates "
                "stale, however fast nodes are; raise max_delay, or lower concurrency"
            )
        return self

    def weighted_model(self, state: HubState, peer: Peer) -> tuple[Tensor, float]:
        return (state.x, 1.0) if peer.node == HUB else (torch.zeros_like(state.x), 0.0)

    def count_concurrent_jobs(self, peer: Peer) -> int:
        """Return C."""
        return self.concurrency or peer.nodes - 1

    def init(self, x: Tensor, peer: Peer) -> HubState:
        return HubState(
            x=x,
            local=self.local.bind(x, peer.layout),
            staleness=[],
            came={},
            start=torch.empty(0, device=x.device) if peer.node == HUB else torch.zeros_like(x),
            loss=x.new_zeros(1),
            mark=torch.zeros(1, dtype=torch.uint8, device=x.device),
            compression=self.compression,
        )

    async def step(self, state: HubState, peer: Peer) -> Tensor:
        if peer.node == HUB:
            return await self._run_hub(state, peer)
        if state.done < 0:
            await self._receive_job(state, peer)
        loss, result = await self.run_job_step(state, peer)
        state.done += 1
        if result is not None:
            state.loss.fill_(loss)
            await peer.send(HUB, (round_vector(result, self.compression), state.loss), state.kinds())
            state.done = -1
        return loss

    async def serve(self, state: HubState, peer: Peer) -> Tensor:
        kinds = state.kinds()
        if peer.node == HUB:
            await self._hand_out_first_jobs(state, peer)  # others may have steps left when the hub has none
            while True:
                await self._process_messages(state, peer)
        if state.done >= 0:
            await peer.send(HUB, (torch.ones_like(state.mark),), kinds)
        while True:
            await peer.receive(kinds)
            await peer.send(HUB, kinds[REFUSED], kinds)

    def resume(self, state: HubState, peer: Peer) -> None:  # noqa: ARG002
        state.gone, state.begins = [], True

    async def _receive_job(self, state: HubState, peer: Peer) -> None:
        message = await peer.receive(state.kinds())
        model = widen(message.payload[0], state.x)
        peer.meter.record([(1, model), (-1, state.x)])
        state.start.copy_(state.x.copy_(model))
        state.done = 0

    async def _run_hub(self, state: HubState, peer: Peer) -> Tensor:
        others = peer.nodes - 1
        await self._hand_out_first_jobs(state, peer)
        while state.computed < (peer.round + 1) * others and len(state.gone) < others:
            await self._process_messages(state, peer)
        return state.loss[0].clone()

    async def _hand_out_first_jobs(self, state: HubState, peer: Peer) -> None:
        """Hand out the first jobs of a run, or of a segment those returned at the end of the last."""
        if state.begins:
            state.begins = False
            for to in self._choose_first_nodes(state, peer):
                await self._hand_out(state, peer, to)

    def _choose_first_nodes(self, state: HubState, peer: Peer) -> list[int]:
        state.jobs = state.jobs or {node: [] for node in range(1, peer.nodes)}
        busy = state.busy_nodes(include_held=not self.batches_results)
        missing, idle = self.count_concurrent_jobs(peer) - len(busy), [node for node in state.jobs if node not in busy]
        if missing == len(idle):
            return idle
        # The text seeds the draw, here and below: another wording would change all runs.
        random = build_turn_generator(peer.seed, state.handed_out, "whom the hub gives the first jobs")
        order = sorted((random.permutation(peer.nodes - 1) + 1).tolist(), key=busy.count)
        return [order[number % len(order)] for number in range(missing)]

    async def _process_messages(self, state: HubState, peer: Peer) -> None:
        """Receive the next results, update the model, and hand out jobs."""
        message = await self.receive_next(state, peer)
        while message is not None:
            self._record_message(state, message, peer)
            message = await peer.receive_if_any(state.kinds()) if self.batches_results else None
        while due := self.select_results(state):
            state.held = [result for result in state.held if result not in due]
            state.free += [] if self.batches_results else [result.node for result in due]
            self.apply_results(state, due, peer)
        await self._hand_out_all(state, peer)

    def _record_message(self, state: HubState, message: Message, peer: Peer) -> None:
        jobs = state.jobs[message.sender]
        if message.kind == REFUSED:
            state.gone += [] if message.sender in state.gone else [message.sender]
            if not message.payload[0]:
                jobs.pop()
                state.free.append(message.sender)
            return
        job = jobs.pop(0)
        vector, loss = self.read_result(message.payload[0].to(state.x.dtype), job), message.payload[1]
        discount = self.compute_discount(self._measure_slowdown(state, message.sender, peer))
        vector = self.discount_result(state, vector, discount) if discount < 1 else vector.clone()
        state.held.append(Result(message.sender, job, vector))
        state.free += [message.sender] if self.batches_results else []
        state.loss.copy_(loss)
        state.local.begin_round(state.computed // (peer.nodes - 1))
        state.computed += self.every

    def _measure_slowdown(self, state: HubState, node: int, peer: Peer) -> float:
        """Return the mean number of jobs that the other nodes got during a node's job; 1 if jobs wait at busy nodes."""
        if self.assign != "ready":
            return 1.0
        return (state.handed_out - state.handed_at.get(node, state.handed_out)) / max(peer.nodes - 2, 1)

    def read_result(self, sent: Tensor, job: Job) -> Tensor:  # noqa: ARG002
        """Return the result `(d,)` of a job, from what its node has sent."""
        return sent

    def discount_result(self, state: HubState, vector: Tensor, discount: float) -> Tensor:  # noqa: ARG002
        """Return a new vector `(d,)` that changes the model `discount` times as much as a job's result."""
        return vector * discount

    async def _hand_out_all(self, state: HubState, peer: Peer) -> None:
        if len(state.free) < self.wait_for and state.outstanding_versions():
            return
        free, state.free = state.free, []
        for node in free:
            to = self._choose_node(state, peer, node)
            if to is not None:
                await self._hand_out(state, peer, to)

    async def _hand_out(self, state: HubState, peer: Peer, to: int) -> None:
        state.jobs[to].append(Job(state.changes, state.x.clone() if self.keeps_start_models else None))
        state.handed_out += 1
        state.handed_at[to] = state.handed_out
        await peer.send(to, (round_vector(state.x, self.compression), state.loss), state.kinds())

    def _choose_node(self, state: HubState, peer: Peer, node: int) -> int | None:
        """Return the node that gets the next job after `node` has returned one; None for none."""
        others, gone = peer.nodes - 1, state.gone
        if self.assign == "ready" or len(gone) == others:
            return None if node in gone else node
        random = build_turn_generator(peer.seed, state.handed_out, "whom the hub gives a job")
        if self.assign == "random":
            return next(to for to in iter(lambda: int(random.integers(others)) + 1, 0) if to not in gone)
        while True:
            state.order = state.order or (random.permutation(others) + 1).tolist()
            if (to := state.order.pop()) not in gone:
                return to

    @abstractmethod
    async def run_job_step(self, state: HubState, peer: Peer) -> tuple[Tensor, Tensor | None]:
        """Compute one gradient at a node; return its loss, and the job's result once the job is finished."""

    async def receive_next(self, state: HubState, peer: Peer) -> Message | None:
        """Return the next message; None if the hub should go on without one."""
        return await peer.receive(state.kinds())

    @abstractmethod
    def apply_results(self, state: HubState, results: list[Result], peer: Peer) -> None:
        """Update the model by the results that are due."""

    def select_results(self, state: HubState) -> list[Result]:
        """Return the held results for the next update; none if it has to wait."""
        if not state.held or self.max_delay is None:
            return state.held[:1]
        oldest = min(state.held, key=lambda result: result.job.changes)
        held_versions = [result.job.changes for result in state.held if result is not oldest]
        others = sorted(
            [*state.outstanding_versions(), *held_versions]
        )  # no job may exceed max_delay when its turn comes
        fits = all(state.changes + 1 + position - version <= self.max_delay for position, version in enumerate(others))
        return [oldest] if fits else []
