"""Short simulated runs of a user's method, with cheap gradients, whose results `method_trial` compares."""

import gc
import inspect
import io
import random
import re
import sys
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, redirect_stdout
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.config.signatures import list_annotated_names
from decentral.config.user_code import describe_error
from decentral.errors import ConfigError, DecentralError
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.peer import Computation, LossAndGradient, Payload, Peer, Ticket
from decentral.runtime.drivers.driver import AsynchronousRun, Driver, FinishedStep, GradientFunction, Step, advance_step
from decentral.runtime.node import Node
from decentral.runtime.planning.method_loading import find_own_mixer
from decentral.runtime.state_serialization import pack, unpack
from decentral.runtime.step_checks import check_averaging_weight
from decentral.seeding import GLOBAL_GENERATOR_LOCK

ROUNDS = 3
MAX_EFFECTS = 10_000
"""Largest number of effects in a step of an asynchronous method; a step with more polls forever in virtual time."""


class EndlessStepError(Exception):
    """A step polls until time has passed, which works only on real processes."""


@dataclass(frozen=True)
class TrialResult:
    """The result of a run.

    Attributes:
        models: `(nodes, d)`, each node's `state.x`.
        averaged: `(d,)`, the averaged model as the method defines it.
    """

    models: Tensor
    averaged: Tensor
    states: Mapping[int, State]


@dataclass(frozen=True)
class Trial:
    """Runs a method for a few rounds.

    Args:
        peer_of: returns the peer of a node.
        start: `(d,)`, the initial model, which is not changed.
        repeated_purposes: collects the purposes for which a node created a generator in several rounds.
        gradients: collects the gradients that nodes were given.
        computations: collects the names of the other computations that they awaited.
    """

    peer_of: Callable[[int], Peer]
    nodes: int
    start: Tensor
    repeated_purposes: set[str] = field(default_factory=set)
    gradients: list[Tensor] = field(default_factory=list)
    computations: set[str] = field(default_factory=set)

    def run(
        self, algorithm: Algorithm, *, seed: int = 0, overwrites: bool = False, resumes: bool = False
    ) -> TrialResult:
        """Run the method.

        Args:
            seed: of the global random generators, which no method should use.
            overwrites: overwrite the driver's memory after each step, as the next step would on real links.
            resumes: restart from a checkpoint before the last round.

        Raises:
            ConfigError: the method fails, or a step breaks a rule of the training loop.
            EndlessStepError: the method cannot be simulated.
        """
        outcome, unawaited = self._run_and_watch(algorithm, seed, overwrites, resumes)
        if unawaited:  # they may be older garbage of the process; the method's own would appear in a second run too
            with warnings.catch_warnings(action="ignore"):
                gc.collect()
            outcome, unawaited = self._run_and_watch(algorithm, seed, overwrites, resumes)
        if unawaited:
            raise ConfigError(f"{type(algorithm).__name__} failed: {_describe_unawaited(unawaited[0])}")
        return outcome

    def _run_and_watch(
        self, algorithm: Algorithm, seed: int, overwrites: bool, resumes: bool
    ) -> tuple[TrialResult, list[str]]:
        """Return the result of a run, and Python's warnings during it about coroutines that were never awaited."""
        with (
            _seed_global_generators(seed),
            _track_coroutine_origins(),
            warnings.catch_warnings(record=True) as caught,
            redirect_stdout(io.StringIO()),
        ):
            warnings.simplefilter("always")
            try:
                if algorithm.is_asynchronous:
                    nodes = self._run_asynchronously(algorithm)
                else:
                    nodes = self._run_rounds(algorithm, overwrites, resumes)
                outcome = self._outcome(algorithm, {number: node.state for number, node in nodes.items()})
            except (DecentralError, EndlessStepError):
                raise
            except Exception as error:
                raise ConfigError(
                    f"{type(find_own_mixer(algorithm) or algorithm).__name__} failed: {describe_error(error)}"
                ) from error
            finally:
                gc.collect(1)  # makes Python warn now about coroutines that were never awaited
        return outcome, [str(warning.message) for warning in caught if "was never awaited" in str(warning.message)]

    def _peers(self) -> dict[int, Peer]:
        given = {node: self.peer_of(node) for node in range(self.nodes)}
        known = [peer_field.name for peer_field in fields(Peer)]
        return {
            n: _RecordingPeer(self.repeated_purposes, **{key: getattr(peer, key) for key in known})
            for n, peer in given.items()
        }

    def _build_gradient(self, node: int) -> GradientFunction:
        """Return the gradient of half the squared distance to a point near the start, which differs between nodes."""
        target = self.start + torch.linspace(-1, 1 + node, len(self.start), dtype=self.start.dtype, device="cpu")

        def gradient(at: Tensor, computation: Computation[Any] | None = None) -> object:
            difference = at - target
            self.gradients.append(difference)
            answer = LossAndGradient(difference.square().mean() / 2, difference)
            if computation is None:
                return answer
            self.computations.add(type(computation).__name__)
            return computation.imitate(answer)

        return gradient

    def _build_nodes(self, algorithm: Algorithm, driver: Driver) -> dict[int, Node]:
        nodes: dict[int, Node] = {}
        for number, peer in self._peers().items():
            nodes[number] = Node(algorithm, self.start.clone(), peer, driver)
            _check_state(type(algorithm).__name__, nodes[number].state)
        return nodes

    def _run_rounds(self, algorithm: Algorithm, overwrites: bool, resumes: bool) -> dict[int, Node]:
        from decentral.runtime.drivers.lockstep import LockstepDriver

        with closing(LockstepDriver([*map(self._build_gradient, range(self.nodes))], poison=overwrites)) as driver:
            nodes = self._build_nodes(algorithm, driver)
            for round in range(ROUNDS):
                if resumes and round == ROUNDS - 1:
                    nodes = _restore(nodes, self._build_nodes(algorithm, driver))
                steps = {number: node.next_step() for number, node in nodes.items()}
                if not inspect.iscoroutine(steps[0]):
                    raise ConfigError(f"{type(algorithm).__name__}.step must be `async def`")
                for number, loss in driver.advance(steps, round).items():
                    nodes[number].end_step(loss)
        return nodes

    def _run_asynchronously(self, algorithm: Algorithm) -> dict[int, Node]:
        from decentral.runtime.simulator import AsynchronousSimulator, SimulatedLink, VirtualTime

        time = VirtualTime([0.01] * self.nodes, lambda _i, _j: SimulatedLink(latency_s=0.001))
        driver = AsynchronousSimulator([*map(self._build_gradient, range(self.nodes))], time)
        nodes = self._build_nodes(algorithm, driver)
        driver.run_asynchronous(_TrialRun(nodes))
        return nodes

    def _outcome(self, algorithm: Algorithm, states: Mapping[int, State]) -> TrialResult:
        peers = self._peers()
        shares = [check_averaging_weight(algorithm, state, peers[node]) for node, state in states.items()]
        total = torch.stack([vector for vector, _ in shares]).sum(0)
        weight = sum(float(weight) for _, weight in shares)
        return TrialResult(torch.stack([state.x for state in states.values()]), total / (weight or 1.0), states)


def _check_state(name: str, state: object) -> None:
    """Raise ConfigError if `init` returned no State, or one whose own fields would be lost in checkpoints."""
    if inspect.iscoroutine(state):
        state.close()
        raise ConfigError(f"{name}.init is `async def`; it must be a plain `def`, which returns a State")
    if not isinstance(state, State):
        found = "None" if state is None else f"a {type(state).__name__}"
        raise ConfigError(f"{name}.init returned {found}; it must return a State, or a dataclass that extends it")
    kind = type(state)
    if list_annotated_names(kind) and "__dataclass_fields__" not in vars(kind):
        raise ConfigError(f"{kind.__name__}, which {name}.init returns, is not a dataclass; write @dataclass above it")


class _TrialRun(AsynchronousRun):
    """A few steps of each node, at its own pace."""

    is_timed = True  # otherwise a node that waits at the end would be an error

    def __init__(self, nodes: Mapping[int, Node]) -> None:
        self._nodes = nodes

    def begin_step(self, node: int, now_s: float) -> Step | None:  # noqa: ARG002
        return None if self._nodes[node].round == ROUNDS else _limit_effects(self._nodes[node].next_step())

    def end_step(self, node: int, loss: Tensor, now_s: float) -> None:  # noqa: ARG002
        self._nodes[node].end_step(loss)

    def serve(self, node: int) -> Step:
        return _limit_effects(self._nodes[node].serve())


async def _limit_effects(step: Step) -> Tensor:
    """Run a step that may await at most `MAX_EFFECTS` effects."""
    answer: object = None
    with closing(step):
        for _ in range(MAX_EFFECTS):
            effect = advance_step(step, answer)
            if isinstance(effect, FinishedStep):
                return effect.loss
            answer = await effect
    raise EndlessStepError


class _RecordingPeer(Peer):
    """Records the purposes for which a node creates a generator in more than one round, and checks payloads."""

    def __init__(self, repeated: set[str], **known: Any) -> None:
        super().__init__(**known)
        self._repeated = repeated
        self._asked = dict[str, int]()

    def generator(self, purpose: str) -> torch.Generator:
        if self._asked.setdefault(purpose, self.round) != self.round:
            self._repeated.add(purpose)
        return Peer.generator(self, purpose)

    async def exchange(self, payload: Payload, turn: int | None = None) -> Mapping[int, Payload]:
        _check_payload(payload, "exchange")
        return await Peer.exchange(self, payload, turn)

    async def post(self, payload: Payload, turn: int | None = None) -> Ticket:
        _check_payload(payload, "post")
        return await Peer.post(self, payload, turn)


_RecordingPeer.__name__ = Peer.__name__  # for errors such as "'Peer' object has no attribute"


def _check_payload(payload: object, name: str) -> None:
    if not isinstance(payload, tuple | list) or not all(isinstance(part, Tensor) for part in payload):
        found = f"a {type(payload).__name__}"
        raise TypeError(f"peer.{name} takes a tuple of tensors, such as (x,), and got {found}")


def _restore(nodes: Mapping[int, Node], fresh: dict[int, Node]) -> dict[int, Node]:
    """Return fresh nodes with what a checkpoint holds of the old ones, as after a restart."""
    for number, node in nodes.items():
        tree, tensors = pack(node.state, "state")
        unpack(tree, {name: tensor.clone() for name, tensor in tensors.items()}, fresh[number].state)
        fresh[number].round = node.round
    return fresh


@contextmanager
def _track_coroutine_origins() -> Iterator[None]:
    """Let Python's warnings about coroutines that were never awaited say where they were created."""
    depth = sys.get_coroutine_origin_tracking_depth()
    sys.set_coroutine_origin_tracking_depth(1)
    try:
        yield
    finally:
        sys.set_coroutine_origin_tracking_depth(depth)


def _describe_unawaited(warning: str) -> str:
    """Shorten Python's warning to one line, as `own.py:12: coroutine 'Peer.mix_' was never awaited; write ...`."""
    origin = re.search(r'File "(.+)", line (\d+)', warning)
    where = f"{Path(origin[1]).name}:{origin[2]}: " if origin else ""
    return f"{where}{warning.splitlines()[0]}; write `await` before the call"


@contextmanager
def _seed_global_generators(seed: int) -> Iterator[None]:
    """Seed the global random generators within the context, and restore their states afterwards."""
    with GLOBAL_GENERATOR_LOCK:
        states = torch.get_rng_state(), np.random.get_state(), random.getstate()
        torch.default_generator.manual_seed(seed)
        np.random.seed(seed)
        random.seed(seed)
        try:
            yield
        finally:
            torch.set_rng_state(states[0])
            np.random.set_state(states[1])
            random.setstate(states[2])
