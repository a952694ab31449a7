"""Runs a program on a rank or on simulated nodes, and brings together what nodes return."""

from collections.abc import Awaitable, Callable, Coroutine
from contextlib import ExitStack, closing
from dataclasses import dataclass
from itertools import count
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import pad
from torch.utils._pytree import tree_map

from decentral.errors import ConfigError
from decentral.interface.absence import NO_LOSS
from decentral.interface.peer import Post
from decentral.runtime.drivers.driver import FinishedStep, advance_step
from decentral.runtime.drivers.lockstep import LockstepDriver
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.handover import to_plain
from decentral.runtime.programs.network import Network
from decentral.runtime.programs.peer import ProgramPeer
from decentral.runtime.state_serialization import pack, read_bytes, unpack, write_bytes

Program = Callable[[ProgramPeer], Awaitable[Any]]
GLOBAL = "global generator"


@dataclass(frozen=True)
class ProgramResult:
    """What `decentral.run_program` returns; lists are by node, and tensors on the CPU.

    Attributes:
        results: what the program has returned.
        records: by name, what it has given to `peer.record`, stacked along a new first dimension.
        bytes_sent: headers included.
    """

    results: list[Any]
    records: list[dict[str, Tensor]]
    bytes_sent: list[int]

    def stack(self, name: str) -> Tensor:
        """Return a record of all nodes, `(nodes, calls, ...)`."""
        return torch.stack([records[name] for records in self.records])


def _read_reports(reports: list[bytes]) -> ProgramResult:
    return ProgramResult(*map(list, zip(*(unpack(*read_bytes(report), None) for report in reports), strict=True)))


def write_report(result: object, peer: ProgramPeer, bytes_sent: int) -> bytes:
    """Return a node's part of the result, for other processes; a simulation takes the same way, to fail alike."""
    records = {name: torch.stack(values) for name, values in peer.records.items()}
    return write_bytes(*pack([tree_map(_copy_leaf, to_plain(result)), records, bytes_sent], "report"))


def _copy_leaf(leaf: object) -> object:
    if not isinstance(leaf, Tensor | int | float | str | None):
        required = "tensors, numbers, strings and None, or lists, tuples and dicts of them"
        raise ConfigError(f"found a {type(leaf).__name__} in the result of a program; required: {required}")
    return leaf.detach().to("cpu", copy=True) if isinstance(leaf, Tensor) else leaf


async def gather_result(peer: ProgramPeer, report: bytes, device: torch.device) -> ProgramResult:
    """Bring the reports of all nodes together, over the graph."""
    sizes = await peer.gather({"size of the program's result": torch.tensor(len(report), device=device)})
    lengths = [int(*size.values()) for size in sizes]
    own = pad(torch.frombuffer(bytearray(report), dtype=torch.uint8), (0, max(lengths) - len(report)))
    padded = await peer.gather(own.to(device))
    return _read_reports([each[:size].cpu().numpy().tobytes() for each, size in zip(padded, lengths, strict=True)])


async def call_program(program: Program, peer: ProgramPeer) -> object:
    """Return the result of a node's program, once its calls are no longer under way."""
    if not isinstance(started := program(peer), Awaitable):
        raise ConfigError(f"found a program that returns a {type(started).__name__}; define it with `async def`")
    result = await started
    await peer.finish()
    return result


class Rounds:
    """A coroutine, cut into rounds of one exchange each, since drivers keep all messages of a round until its end.

    Args:
        generator: if given, the coroutine has torch's gradient mode for itself, and this as the global generator,
            although other nodes run in between. The caller must restore its own.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, Any], generator: torch.Generator | None = None) -> None:
        self._coroutine = coroutine
        self._globals = None if generator is None else (generator.get_state(), True)
        self._advance(None)

    def _advance(self, answer: object) -> None:
        if self._globals is not None:
            torch.set_rng_state(self._globals[0])
            torch.set_grad_enabled(self._globals[1])
        self.effect = advance_step(self._coroutine, answer)
        self.is_over = isinstance(self.effect, FinishedStep)
        self.result: Any = self.effect.loss if isinstance(self.effect, FinishedStep) else None
        if self._globals is not None:
            self._globals = torch.get_rng_state(), torch.is_grad_enabled()

    async def step(self) -> Tensor:
        """Run up to the beginning of the next exchange, or to the end."""
        while not isinstance(self.effect, FinishedStep):
            self._advance(await self.effect)
            if isinstance(self.effect, Post):
                break
        return NO_LOSS

    def run_on_rank(self, driver: RankDriver, round: int) -> int:
        """Run to the end, after a round; return the last one."""
        while not self.is_over:
            round += isinstance(self.effect, Post)
            driver.communicate(self.step(), round)
        return round


def simulate_program(program: Program, network: Network) -> ProgramResult:
    """Run a program on all nodes, in this process."""
    peers = [ProgramPeer(network, node) for node in range(network.topology.nodes)]
    driver = LockstepDriver([lambda _: None] * len(peers))  # a program asks for no gradient
    with ExitStack() as stack:
        calls = (stack.enter_context(closing(call_program(program, peer))) for peer in peers)
        runs = [*map(Rounds, calls, (peer.generator(GLOBAL) for peer in peers))]
        for round in count():
            if all(are_over := [run.is_over for run in runs]):
                break
            if any(are_over):
                raise ConfigError(
                    f"the program of node {are_over.index(True)} has ended, and that of node {are_over.index(False)} "
                    "still communicates; all nodes must make the same calls: decide by what `gather` returns"
                )
            driver.advance({node: run.step() for node, run in enumerate(runs)}, round)
    results = (run.result for run in runs)
    return _read_reports([*map(write_report, results, peers, driver.bytes_sent.values())])
