"""A node's records of tokens, from which those of a dead node are restored: backups, and when each was seen where.

A stamp orders the states of a token: by generation, then by visits. `fault_tolerant_round` describes the protocol.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from decentral.algorithms.tokens.token import Token
from decentral.errors import LostNeighborError
from decentral.interface.peer import Peer
from decentral.topology.walks.walk_steps import NO_NODE

NEVER = -1
"""Stamp of what never happened; all others are larger."""
_MAX_VISITS = 1 << 40
"""More visits than any token makes."""


@dataclass(slots=True)
class TokenBackup:
    """A backup of a token that another node holds."""

    holder: int  # the node that holds the token
    token: Token


@dataclass(slots=True)
class BackupRecords:
    """A node's records of K tokens, by token number; neighbors and nodes by theirs."""

    kept: dict[int, TokenBackup]
    custodians: dict[int, int]  # backup nodes of the tokens held here; NO_NODE if none is left
    generations: Tensor  # (K,) int64, the newest known
    rested: Tensor  # (K,) int64 stamps of each token's last rest
    rested_at: Tensor  # (K,) int64 nodes of that rest
    came: dict[int, Tensor]  # (K,) int64 stamps of each token's last arrival from a neighbor
    gone: list[int]  # neighbors whose link is not in use
    testimonies: dict[int, dict[int, Tensor]]  # (2, K) int64 death reports, by lost node and its neighbor
    new_links: list[int] = field(default_factory=list)  # neighbors that are gone for one more round
    linked_since: dict[tuple[int, int], int] = field(default_factory=dict)  # by edge, first round of its last new link
    is_away: bool = False  # whether the node has been left out, and uses no link yet

    @classmethod
    def initial(
        cls, starts: Sequence[int], kept: dict[int, TokenBackup], custodians: dict[int, int]
    ) -> "BackupRecords":
        """Return the records before the first visit, with token k at node `starts[k]`."""
        zeros = torch.zeros(len(starts), dtype=torch.int64, device="cpu")
        return cls(kept, custodians, zeros, zeros.clone(), torch.tensor(starts, device="cpu"), {}, [], {})

    @classmethod
    def after_absence(cls, tokens: int, neighbors: Iterable[int]) -> "BackupRecords":
        """Return the records of a node that has been left out, and knows nothing."""
        records = cls.initial([NO_NODE] * tokens, {}, {})
        records.gone, records.is_away = [*neighbors], True
        return records

    def record_loss(self, neighbor: int) -> None:
        """Record that the link to a neighbor has ended."""
        self.gone += [] if neighbor in self.gone else [neighbor]
        self.new_links = [other for other in self.new_links if other != neighbor]

    def read_first_round(self, one: int, other: int) -> int:
        """Return the first round of the newest known link between two nodes."""
        return self.linked_since.get((min(one, other), max(one, other)), 0)

    def record_link(self, one: int, other: int, round: int) -> bool:
        """Record a link that began in a round; return whether that is new, and voids the reports about the edge."""
        if round <= self.read_first_round(one, other):
            return False
        self.linked_since[min(one, other), max(one, other)] = round
        for reporter, lost in ((one, other), (other, one)):
            if self.testimonies.get(lost, {}).pop(reporter, None) is not None and not self.testimonies[lost]:
                del self.testimonies[lost]
        return True

    def is_cut(self, one: int, other: int) -> bool:
        """Return whether either end of an edge has reported its loss."""
        return one in self.testimonies.get(other, ()) or other in self.testimonies.get(one, ())

    def is_outdated(self, number: int, generation: int) -> bool:
        """Return whether a newer generation of the token is known."""
        return generation < int(self.generations[number])

    def record_arrival(self, token: Token, sender: int) -> None:
        """Record that a token has arrived from a neighbor."""
        arrivals = self.came.setdefault(sender, torch.full_like(self.rested, NEVER))
        arrivals[token.number] = stamp(token.generation, token.visit)

    def record_rest(self, number: int, at: int, holder: int, backup_node: int, node: int) -> bool:
        """Record that a token rests, with stamp `at`; return whether that is new to `node`, whose records these are.

        An older backup here is then deleted, unless `node` is the token's backup node, or the backup's holder is dead.
        """
        if at <= int(self.rested[number]):
            return False
        self.rested[number], self.rested_at[number] = at, holder
        backup = self.kept.get(number)
        if (
            backup is not None
            and node != backup_node
            and backup.holder not in self.testimonies
            and stamp_of(backup) <= at
        ):
            del self.kept[number]
        return True

    def build_death_report(self, dead: int) -> Tensor:
        """Return what this node knows of the tokens of a dead neighbor.

        Returns:
            (2, K) stamps: of backups kept here of tokens that it held; of each token's last arrival from it.
        """
        backup_stamps = torch.full_like(self.rested, NEVER)
        for number, backup in self.kept.items():
            if backup.holder == dead:
                backup_stamps[number] = stamp_of(backup)
        return torch.stack([backup_stamps, self.came.get(dead, torch.full_like(backup_stamps, NEVER))])

    def find_lost_tokens(self, group: Sequence[int], reporters: Iterable[tuple[int, int]]) -> list["LostToken"]:
        """Return the tokens that died with a connected group of dead nodes.

        The neighbor that sent a token into the group has a record of that, or the token's rest there was announced; the
        neighbor that received it from the group has a record too. The later of the two decides.

        Args:
            group: the dead nodes.
            reporters: all pairs of a living neighbor and the dead node that it has reported about.
        """
        ordered = sorted(reporters)
        backup_stamps, arrival_stamps = np.stack(
            [self.testimonies[dead][reporter].numpy() for reporter, dead in ordered], axis=1
        )
        resting = torch.where(torch.isin(self.rested_at, torch.tensor(group, device="cpu")), self.rested, NEVER)
        entered = np.maximum(backup_stamps.max(0), resting.numpy())
        died = (entered > arrival_stamps.max(0)) & (entered >= self._find_oldest_stamps().numpy())
        newest, position = backup_stamps.max(0), backup_stamps.argmax(0)
        return [
            LostToken(number, None if newest[number] == NEVER else ordered[position[number]][0])
            for number in np.flatnonzero(died).tolist()
        ]

    def find_dropped_tokens(self, node: int) -> list[int]:
        """Return the tokens that `node`, whose records these are, has sent over a link that broke before they came."""
        reports, oldest = self.testimonies.get(node, {}), self._find_oldest_stamps()
        return [
            number
            for number, backup in self.kept.items()
            if backup.holder in reports and backup.token.came_from == node
            if stamp_of(backup) >= max(int(oldest[number]), int(reports[backup.holder][1, number]) + 1)
        ]

    def _find_oldest_stamps(self) -> Tensor:
        """Return `(K,)` the least stamps that the tokens can have now: of their last rest, or their restoration."""
        return torch.maximum(self.rested, self.generations * _MAX_VISITS)


class LostToken(NamedTuple):
    """A token that died, and the node with its newest backup, or None."""

    number: int
    backup_node: int | None


def stamp(generation: int, visit: int) -> int:
    """Return the stamp of a token's state."""
    return generation * _MAX_VISITS + visit


def stamp_of(backup: TokenBackup) -> int:
    """Return the stamp of a backup."""
    return stamp(backup.token.generation, backup.token.visit)


def collect_stamps(tokens: Mapping[int, Token], backups: BackupRecords) -> Tensor:
    """Return `(2, K)` int64 stamps of the tokens that a node holds, and of the backups that it keeps."""
    stamps = torch.full((2, len(backups.rested)), NEVER, device="cpu")
    for number, token in tokens.items():
        stamps[0, number] = stamp(token.generation, token.visit)
    for number, backup in backups.kept.items():
        stamps[1, number] = stamp_of(backup)
    return stamps


def recover_missing_tokens(
    tokens: dict[int, Token], backups: BackupRecords, stamps_by_node: Mapping[int, Tensor], peer: Peer
) -> None:
    """Restore, at the end of a run, tokens that no node holds, and keep only the newest of doubled ones.

    Args:
        tokens: the tokens that this node holds, changed in place.
        stamps_by_node: `collect_stamps` of all living nodes, including this one.

    Raises:
        LostNeighborError: a token and all its backups were lost.
    """
    nodes = sorted(stamps_by_node)
    stamps = np.stack([stamps_by_node[node].numpy() for node in nodes])  # (n, 2, K)
    is_held = stamps[:, 0].max(0) != NEVER  # (K,)
    newest = np.where(is_held, stamps[:, 0].argmax(0), stamps[:, 1].argmax(0))
    for number, index in enumerate(newest.tolist()):
        if (stamps[:, :, number] == NEVER).all():
            raise lost_token_error(number, sorted({*range(peer.nodes)}.difference(nodes)))
        if nodes[index] != peer.node:
            tokens.pop(number, None)
        elif not is_held[number]:
            tokens[number] = backups.kept.pop(number).token
            tokens[number].generation += 1


def lost_token_error(number: int, nodes: Sequence[int]) -> LostNeighborError:
    """Return the error for a token that cannot be restored."""
    return LostNeighborError(
        f"token {number} died with {format_nodes(nodes)}, and so did its backups; a job tolerates one failure at a time"
    )


def format_nodes(nodes: Sequence[int]) -> str:
    """Return nodes as text for a message."""
    numbers = ", ".join(str(node) for node in sorted(nodes))
    return f"nodes {numbers}" if len(nodes) > 1 else f"node {numbers}"
