"""Runs a program on a real rank or on simulated nodes, and collects the results of all nodes."""

from collections.abc import Awaitable, Callable, Coroutine
from contextlib import ExitStack, closing
from dataclasses import dataclass
from itertools import count
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import pad

from decentral.errors import ConfigError
from decentral.interface.absence import NO_LOSS
from decentral.interface.peer import Post
from decentral.patches.torch_names import tree_map
from decentral.runtime.drivers.driver import FinishedStep, advance_step
from decentral.runtime.drivers.lockstep import LockstepDriver
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.handover import to_plain
from decentral.runtime.programs.network import Network
from decentral.runtime.programs.peer import ProgramPeer
from decentral.runtime.state_serialization import pack, read_bytes, unpack, write_bytes

Program = Callable[[ProgramPeer], Awaitable[Any]]
GLOBAL = "global generator"
"""The purpose from which a node's seed for torch's global generator is derived."""


@dataclass(frozen=True)
class ProgramResult:
    """The result of `decentral.run_program`. Lists are indexed by node, and tensors are on the CPU.

    Attributes:
        results: the value that the program returned on each node.
        records: the values passed to `peer.record`, by name, stacked along a new first dimension.
        bytes_sent: the bytes that each node sent, including headers.
    """

    results: list[Any]
    records: list[dict[str, Tensor]]
    bytes_sent: list[int]

    def stack(self, name: str) -> Tensor:
        """Return the record `name` of all nodes as one tensor of shape `(nodes, calls, ...)`."""
        return torch.stack([records[name] for records in self.records])


def _read_reports(reports: list[bytes]) -> ProgramResult:
    """Decode what `write_report` has returned at each node."""
    decoded = [unpack(*read_bytes(report), None) for report in reports]
    results, records, bytes_sent = zip(*decoded, strict=True)
    return ProgramResult(list(results), list(records), list(bytes_sent))


def write_report(result: object, peer: ProgramPeer, bytes_sent: int) -> bytes:
    """Serialize a node's result, records and count of bytes, for the other ranks.

    A simulation serializes them too, so that it refuses the same results as a real run.
    """
    records = {name: torch.stack(values) for name, values in peer.records.items()}
    plain_result = tree_map(_copy_leaf, to_plain(result))
    return write_bytes(*pack([plain_result, records, bytes_sent], "report"))


def _copy_leaf(leaf: object) -> object:
    if not isinstance(leaf, Tensor | int | float | str | None):
        required = "tensors, numbers, strings and None, or lists, tuples and dicts of them"
        raise ConfigError(f"found a {type(leaf).__name__} in the result of a program; required: {required}")
    return leaf.detach().to("cpu", copy=True) if isinstance(leaf, Tensor) else leaf


async def gather_result(peer: ProgramPeer, report: bytes, device: torch.device) -> ProgramResult:
    """Gather the reports of all nodes over the graph, and decode them. All nodes call this together."""
    sizes = await peer.gather({"size of the program's result": torch.tensor(len(report), device=device)})
    lengths = [int(*size.values()) for size in sizes]
    # All nodes must gather the same shape.
    padded = pad(torch.frombuffer(bytearray(report), dtype=torch.uint8), (0, max(lengths) - len(report)))
    gathered = await peer.gather(padded.to(device))
    reports = [tensor[:length].cpu().numpy().tobytes() for tensor, length in zip(gathered, lengths, strict=True)]
    return _read_reports(reports)


async def call_program(program: Program, peer: ProgramPeer) -> object:
    """Run a node's program, wait for the calls that it has left under way, and return its result."""
    started = program(peer)
    if not isinstance(started, Awaitable):
        raise ConfigError(f"found a program that returns a {type(started).__name__}; define it with `async def`")
    result = await started
    await peer.finish()
    return result


class Rounds:
    """Cuts a program's coroutine into steps of one exchange each, which a driver runs as rounds.

    A driver keeps all messages of a round until the round ends, so a long program must not be a single round.

    Args:
        generator: if given, the coroutine gets its own state of torch's global generator, starting from this one, and
            its own gradient mode, although other nodes run in between. The caller must restore both for itself.

    Attributes:
        effect: what the coroutine awaits at present.
        is_over: whether the coroutine has returned.
        result: what it has returned.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, Any], generator: torch.Generator | None = None) -> None:
        self._coroutine = coroutine
        self._rng_state = None if generator is None else generator.get_state()
        self._is_grad_enabled = True
        self._advance(None)

    def _advance(self, answer: object) -> None:
        if self._rng_state is not None:
            torch.set_rng_state(self._rng_state)
            torch.set_grad_enabled(self._is_grad_enabled)
        self.effect = advance_step(self._coroutine, answer)
        self.is_over = isinstance(self.effect, FinishedStep)
        self.result: Any = self.effect.loss if isinstance(self.effect, FinishedStep) else None
        if self._rng_state is not None:
            self._rng_state = torch.get_rng_state()
            self._is_grad_enabled = torch.is_grad_enabled()

    async def step(self) -> Tensor:
        """Run up to the beginning of the next exchange, or to the end."""
        while not isinstance(self.effect, FinishedStep):
            self._advance(await self.effect)
            if isinstance(self.effect, Post):
                break
        return NO_LOSS

    def run_on_rank(self, driver: RankDriver, round: int) -> int:
        """Run the coroutine to its end on a real rank, whose last round was `round`; return the new last round."""
        while not self.is_over:
            if isinstance(self.effect, Post):
                round += 1
            driver.communicate(self.step(), round)
        return round


def simulate_program(program: Program, network: Network) -> ProgramResult:
    """Run a program on all nodes, in this process."""
    peers = [ProgramPeer(network, node) for node in range(network.topology.nodes)]
    driver = LockstepDriver([lambda _: None] * len(peers))  # a program asks for no gradient
    with ExitStack() as stack:
        runs = []
        for peer in peers:
            coroutine = stack.enter_context(closing(call_program(program, peer)))
            runs.append(Rounds(coroutine, peer.generator(GLOBAL)))
        for round in count():
            are_over = [run.is_over for run in runs]
            if all(are_over):
                break
            if any(are_over):
                raise ConfigError(
                    f"the program of node {are_over.index(True)} has returned, but that of node "
                    f"{are_over.index(False)} still communicates; all nodes must make the same calls: base the "
                    "decision to stop on what `gather` returns"
                )
            driver.advance({node: run.step() for node, run in enumerate(runs)}, round)
    reports = [write_report(runs[peer.node].result, peer, driver.bytes_sent[peer.node]) for peer in peers]
    return _read_reports(reports)
