"""The mean of all nodes' compressed vectors at every node, as centralized compressed methods need it.

    gather       every node receives every message and adds up C(v_1), ..., C(v_n) in ascending order: the same bits at
                 all nodes. A node sends n-1 messages
    all-reduce   if C is linear in a round, C(v_1) + ... + C(v_n) = C(v_1 + ... + v_n): the backend averages the
                 numbers in the messages, and their mean is the message of the mean. A node sends 2 (n-1)/n messages

A linear C acts as if one node had compressed the mean of all v, so differences between nodes cause no error (Stich
2020, arXiv:2009.02388). Random-k and sketches with a shared seed are linear, and so is no compression.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor

from decentral.compression import (
    Compressor,
    CompressorSpec,
    RandomKey,
    Space,
    build_compressor,
    to_section,
    warm_up,
)
from decentral.errors import ConfigError, DivergedError
from decentral.interface.algorithm import Algorithm
from decentral.interface.peer import Peer
from decentral.seeding import derive_seed

Collective = Literal["auto", "gather", "all-reduce"]


@dataclass(frozen=True, kw_only=True)
class CompressedAllReduce(Algorithm):
    """A centralized method with compressed messages: all nodes average in every round, and hold the same model."""

    centralized: ClassVar[bool] = True

    compression: CompressorSpec = "top-k"
    """Compressor of the vectors that nodes send."""
    through: Collective = "auto"
    """Collective that carries the messages. `gather` sends each message to all nodes. `all-reduce` requires a linear
    compressor: `none`, or `random-k` or `sketch` with a shared seed. `auto` uses it if possible."""


@dataclass(frozen=True, slots=True)
class CompressedMean:
    """The mean of one compressed vector per node, in one round."""

    section: Any  # names the compressor
    compressor: Compressor
    key: RandomKey
    peer: Peer
    uses_all_reduce: bool

    @classmethod
    def of(
        cls, compression: CompressorSpec, like: Tensor, peer: Peer, through: Collective, purpose: str = ""
    ) -> "CompressedMean":
        """Build the mean of vectors like `like: (d,)`.

        Args:
            purpose: of a second mean in the same round, whose random draws then differ from those of the first.

        Raises:
            ConfigError: all-reduce with a compressor that is not linear.
        """
        section = to_section(compression)
        compressor = build_compressor(section, Space.of(like, peer.layout))
        if through == "all-reduce" and not compressor.is_linear:
            raise ConfigError(
                f"found through: all-reduce and {section.name}, which is not linear, so its messages cannot be "
                "averaged; use random-k or sketch with a shared seed, or through: gather",
                section.path or None,
            )
        seed = derive_seed(peer.seed, 0, purpose) if purpose else peer.seed
        uses_all_reduce = compressor.is_linear and through != "gather"
        return cls(section, compressor, RandomKey(seed, peer.round, peer.node), peer, uses_all_reduce)

    def prepare_message(self, device: torch.device) -> tuple[Tensor, Tensor | None]:
        """Compile the compressor; return an empty message and the compressor's memory between messages."""
        message = self.compressor.allocate_message(device)
        if device.type != "meta":
            warm_up(self.section, self.compressor.space.dtype, device=device)
        return message, self.compressor.init_memory(self.key, device)

    def require_contractive(self, method: str) -> None:
        """Raise ConfigError if C(x) may be farther from x than 0 is."""
        if self.compressor.contraction is None:
            raise ConfigError(
                f"found {self._description}, which is not contractive, so the error feedback of {method} would grow "
                "without bound; set unbiased: false, use more bits or smaller blocks, or top-k",
                self._config_path,
            )

    def require_unbiased(self, method: str) -> float:
        """Return omega; raise ConfigError if C is biased."""
        if self.compressor.variance is None:
            raise ConfigError(
                f"found {self._description}, which is biased; {method} has no error feedback for it, so its "
                "compression error would be lost; use int8, qsgd, natural, or random-k or sketch with unbiased: "
                "true, or a method with error feedback (ef14, ef21)",
                self._config_path,
            )
        return self.compressor.variance

    @property
    def _description(self) -> str:
        return f"{self.section.name} of {self.compressor.space.size} elements"

    @property
    def _config_path(self) -> tuple[str | int, ...] | None:
        return self.section.path or None

    async def add_mean_(self, target: Tensor, message: Tensor) -> None:
        """Compute `target += (1/n) sum_j C(v_j)` from this node's message; raises as `exchange_messages` and `add_`."""
        (messages,) = await exchange_messages((self, message))
        self.add_(target, messages)

    def add_(self, target: Tensor, messages: Mapping[int, Tensor], share: float = 1.0) -> None:
        """Compute `target += share (1/n) sum_j C(v_j)`, with the same bits at all nodes.

        Args:
            target: `(d,)`.
            messages: as returned by `exchange_messages`.

        Raises:
            MalformedMessageError: a node has sent an invalid message.
        """
        self.compressor.add(target, dict.fromkeys(messages, share / len(messages)), messages, self.key)

    async def _reduce_message(self, message: Tensor) -> Tensor:
        """Return the message of the mean, which overwrites this node's own."""
        numbers = self.compressor.view_numbers(message)
        numbers.copy_(await self.peer.all_reduce(numbers))
        if not numbers.is_meta and not bool(torch.isfinite(numbers).all()):
            raise DivergedError(
                f"node {self.peer.node} diverged in round {self.peer.round}: the mean of all messages is not finite; "
                "lower optimizer.lr"
            )
        return message


async def exchange_messages(*sent: tuple[CompressedMean, Tensor]) -> list[dict[int, Tensor]]:
    """Return, for each mean, the messages that add up to it, by node: all of them, or after an all-reduce their mean.

    All messages are sent in one gather, unless all of them may be summed.

    Raises:
        DivergedError: a mean is not finite.
    """
    if all(compressed_mean.uses_all_reduce for compressed_mean, _ in sent):
        return [
            {compressed_mean.peer.node: await compressed_mean._reduce_message(message)}
            for compressed_mean, message in sent
        ]
    received = await sent[0][0].peer.gather(tuple(message for _, message in sent))
    return [{node: payload[index] for node, payload in received.items()} for index in range(len(sent))]
