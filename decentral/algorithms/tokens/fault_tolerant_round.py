"""A round whose tokens survive the failure of their holders, by backups and by reports of a dead node's neighbors.

- A node that sends a token keeps a backup, and is its backup node while the receiver holds the token. If the walk stays
  at a node, the holder sends the backup node the new state, so a backup lacks at most the current visit. If the backup
  node is dead, the holder's lowest living neighbor replaces it. The notice that a token rests names the backup node;
  all other backups are deleted.
- A dead node's neighbors learn of its death after they have received everything that it had sent. Each floods a death
  report: for each token, the newest state that it had sent to the node, and the newest that it had received from there.
  Once all living neighbors of a connected group of dead nodes have reported, all nodes conclude the same: a token died
  in the group if the newest state known to have entered is newer than the newest that left. The node with the newest
  backup restores the token, in the next generation, and hosts it: a hop to a dead node becomes a stay. So tokens that
  had been passed on are not doubled, and tokens that had not arrived are not lost.
- Nodes refuse tokens, backups and notices of an older generation than they know.
- Walks hop among living nodes (`Neighborhood.without`).

A round ends at a node when each neighbor that can still send has reported, for each token, that it rests after this
round's visits, in whatever generation. Nodes must not wait for more, since a neighbor that has ended the round no
longer answers in it. If one living node knows that a token rests, all will; if none does, no node has ended the round,
and the restored token comes to rest in it. A token restored after its rest was announced stays where it is until the
next round, and makes up for missing visits there. Death reports that arrive too late for a round are evaluated in the
next, and at the end of a run `recover_missing_tokens` restores what is still missing.

Links fail only if a node dies: a node that others consider dead ends with an error. The living must stay connected.
"""

from collections.abc import Sequence
from typing import Protocol

import torch
from torch import Tensor

from decentral.algorithms.tokens.token import Token
from decentral.algorithms.tokens.token_backups import BackupRecords, TokenBackup, format_nodes, lost_token_error, stamp
from decentral.algorithms.tokens.token_round import NOTICE, TOKEN, TokenRound, TokenState, WalkingMethod
from decentral.errors import LostNeighborError
from decentral.interface.peer import SENDER_DIED, Message, Payload, Peer
from decentral.topology.walks.markov_chain import Chain
from decentral.topology.walks.walk_steps import NO_NODE

BACKUP, DEATH_REPORT = range(2, 4)
"""Kinds of messages besides tokens and notices."""


class FaultTolerantMethod(WalkingMethod, Protocol):
    """What such a round requires of a method."""

    @property
    def chain(self) -> Chain | None: ...


def build_fault_tolerant_message_kinds(carried: Sequence[Tensor], tokens: int) -> tuple[Payload, ...]:
    """Return the payloads of a run by kind: a token with these tensors, a notice, a backup, a death report."""
    numbers, loss = torch.empty(5, dtype=torch.int64), torch.empty((), dtype=torch.float64)
    death_report = torch.empty(2, dtype=torch.int64), torch.empty(2, tokens, dtype=torch.int64)
    return (*carried, numbers, loss), (numbers, loss), (*carried, numbers, loss.view(1)), death_report


class FaultTolerantRound(TokenRound):
    """A round in progress at one node, in a run that survives the failure of nodes.

    Raises:
        LostNeighborError: the living nodes are no longer connected, a token and all its backups were lost, or others
            consider this node dead.
    """

    def __init__(self, method: FaultTolerantMethod, state: TokenState, peer: Peer) -> None:
        super().__init__(method, state, peer)
        assert method.chain is not None
        assert state.custody is not None
        self.chain: Chain = method.chain
        self.custody: BackupRecords = state.custody
        self.node = peer.node
        self.budget = (peer.round + 1) * method.visits
        self.awaited_notices = {neighbor: set(range(method.tokens)) for neighbor in self.chain.neighbors_of(self.node)}
        self.update_living_neighbors()

    def update_living_neighbors(self) -> None:
        """Update the living neighbors, and the walk among them."""
        dead = self.custody.dead_nodes
        self.living_neighbors = [neighbor for neighbor in self.chain.neighbors_of(self.node) if neighbor not in dead]
        self.neighborhood = self.method.neighborhood(self.node).without(dead)

    def is_over(self) -> bool:
        waits = any(numbers and neighbor not in self.custody.gone for neighbor, numbers in self.awaited_notices.items())
        return not waits and len(self.losses) == self.method.tokens

    async def handle_message(self, message: Message) -> None:
        sender, kind = message.sender, message.kind
        if kind == SENDER_DIED:
            self.custody.gone.append(sender)
            await self.handle_death_report(self.node, sender, self.custody.build_death_report(sender))
        elif kind == NOTICE:
            number, visit, _, holder, _ = message.payload[0].tolist()
            if visit >= self.budget:
                self.awaited_notices[sender].discard(number)
            await self.handle_notice(message.payload)
            if holder in self.custody.testimonies:
                await self.restore_lost_tokens()
        elif kind in (TOKEN, BACKUP):
            await self.receive_token(self.read_token(message), sender, kind)
        else:
            (reporter, dead), report = message.payload[0].tolist(), message.payload[1]
            await self.handle_death_report(reporter, dead, report.clone())

    async def receive_token(self, token: Token, sender: int, kind: int) -> None:
        """Host a token or keep a backup, unless it is of an older generation."""
        backups, number = self.custody, token.number
        if kind == TOKEN:
            backups.record_arrival(token, sender)
        if backups.is_outdated(number, token.generation):
            return
        self.record_generation(number, token.generation)
        if kind == TOKEN:
            backups.custodians[number] = sender
            await self.host(token)
        elif number not in backups.kept or is_newer(token, backups.kept[number].token):
            backups.kept[number] = TokenBackup(sender, token)

    def record_generation(self, number: int, generation: int) -> None:
        """Record a token's newest generation, and delete an older one that is held here."""
        if self.custody.is_outdated(number, generation):
            return
        self.custody.generations[number] = generation
        token = self.state.held.get(number)
        if token is not None and token.generation < generation:
            del self.state.held[number], self.custody.custodians[number]

    async def host(self, token: Token) -> None:
        if self.custody.custodians[token.number] not in self.living_neighbors:
            await self.send_backup(token)
        if token.number in self.losses:  # its rest was announced, so other nodes may have ended the round
            await self.rest(token)
        else:
            await super().host(token)

    async def pass_on(self, token: Token, to: int) -> None:
        await super().pass_on(token, to)
        del self.custody.custodians[token.number]
        self.custody.kept[token.number] = TokenBackup(to, token)

    async def stay(self, token: Token) -> None:
        await self.send_backup(token)

    async def send_backup(self, token: Token) -> None:
        """Send the token's state to its backup node, or to a new one if that is dead."""
        backup_nodes, number = self.custody.custodians, token.number
        if backup_nodes[number] not in self.living_neighbors:
            backup_nodes[number] = min(self.living_neighbors, default=NO_NODE)
        if backup_nodes[number] != NO_NODE:
            *carried, loss = token.to_payload(self.state.rounding)
            await self.peer.send(backup_nodes[number], (*carried, loss.view(1)), self.kinds)

    async def rest(self, token: Token) -> None:
        number = token.number
        self.state.held[number] = token
        loss, token.loss = self.losses.get(number, token.loss / self.method.visits), 0.0
        backup_node = self.custody.custodians[number]
        numbers = torch.tensor([number, token.visit, token.generation, self.node, backup_node])
        await self.handle_notice((numbers, torch.tensor(loss, dtype=torch.float64)))

    async def handle_notice(self, notice: Payload) -> None:
        numbers, loss = notice
        number, visit, generation, holder, backup_node = numbers.tolist()
        self.record_generation(number, generation)
        ended = visit >= self.budget and number not in self.losses
        if ended:
            self.losses[number] = float(loss)
        is_new = self.custody.record_rest(number, stamp(generation, visit), holder, backup_node, self.node)
        if ended or is_new:
            await self.send_to_living(notice)

    async def send_to_living(self, payload: Payload) -> None:
        """Send a payload to all living neighbors."""
        for neighbor in self.living_neighbors:
            await self.peer.send(neighbor, payload, self.kinds)

    async def handle_death_report(self, reporter: int, dead: int, report: Tensor) -> None:
        """Record a neighbor's report about a dead node, `report: (2, K)`, and pass it on."""
        if dead == self.node:
            raise LostNeighborError(
                f"node {reporter} lost node {dead}, which is running: the link between them failed; check the network"
            )
        reports = self.custody.testimonies.setdefault(dead, {})
        if reporter in reports:
            return
        reports[reporter] = report
        if len(reports) == 1:
            await self.remove_dead_node(dead)
        await self.send_to_living((torch.tensor([reporter, dead]), report))
        await self.restore_lost_tokens()

    async def remove_dead_node(self, dead: int) -> None:
        """Continue without a node that was not known to be dead."""
        self.update_living_neighbors()
        alive = set(range(self.peer.nodes)).difference(self.custody.dead_nodes)
        if len(components := self.chain.find_components(alive)) > 1:
            raise LostNeighborError(
                f"without {format_nodes(self.custody.dead_nodes)}, which died, tokens cannot reach node "
                f"{components[1][0]} from node {components[0][0]}; use a graph that stays connected without any "
                "single node"
            )
        for number, token in sorted(self.state.held.items()):
            if self.custody.custodians[number] == dead:
                await self.send_backup(token)

    async def restore_lost_tokens(self) -> None:
        """Restore tokens that died, if all reports about their nodes are complete and the newest backup is here."""
        death_reports = self.custody.testimonies
        for group in self.chain.find_components(death_reports):
            reporters = [(j, dead) for dead in group for j in self.chain.neighbors_of(dead) if j not in death_reports]
            if not all(reporter in death_reports[dead] for reporter, dead in reporters):
                continue
            for number, backup_node in self.custody.find_lost_tokens(group, reporters):
                # The backup may have been used before, and the restored token have died with all newer backups.
                is_lost = backup_node is None or (backup_node == self.node and number not in self.custody.kept)
                if is_lost:
                    raise lost_token_error(number, group)
                if backup_node == self.node:
                    await self.restore_token(number)

    async def restore_token(self, number: int) -> None:
        """Host a lost token's backup in its place."""
        token = self.custody.kept.pop(number).token
        token.generation, token.came_from = int(self.custody.generations[number]) + 1, self.node
        if token.visit <= self.budget - self.method.visits:
            token.loss = 0.0  # the backup's sum is of an earlier round
        self.record_generation(number, token.generation)
        self.custody.custodians[number] = NO_NODE
        await self.host(token)


def is_newer(token: Token, other: Token) -> bool:
    """Return whether a token is at least as new as another."""
    return (token.generation, token.visit) >= (other.generation, other.visit)
