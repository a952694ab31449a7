"""A round whose tokens survive the failure of their holders, by backups and by reports of a dead node's neighbors.

- A node that sends a token keeps a backup, and is its backup node while the receiver holds the token. If the walk stays
  at a node, the holder sends the backup node the new state, so a backup lacks at most the current visit. If the backup
  node is dead, the holder's lowest living neighbor replaces it. The notice that a token rests names the backup node;
  all other backups are deleted.
- A node learns of the end of a link after it has received everything that came over it. It floods a death report: for
  each token, the newest state that it had sent there, and the newest that it had received from there. Nodes to which
  no link without a report leads are dead. Once all living neighbors of a connected group of dead nodes have reported,
  all nodes conclude the same: a token died in the group if the newest state known to have entered is newer than the
  newest that left. The node with the newest backup restores the token, in the next generation, and hosts it: a hop to
  a dead node becomes a stay. So tokens that had been passed on are not doubled, and tokens that had not arrived are
  not lost. If both ends of a link report, the sender restores what was lost between them.
- A node rejoins without tokens. Both ends leave a new link unused for one round, which cannot end before the tokens
  of the dead process are restored. Then they flood the news of the link, which voids the reports about the one before,
  and tell each other all that they know of other links.
- Nodes refuse tokens, backups and notices of an older generation than they know.
- Walks hop among living nodes (`Neighborhood.without`).

A round ends at a node when each neighbor that can still send has reported, for each token, that it rests after this
round's visits, in whatever generation. Nodes must not wait for more, since a neighbor that has ended the round no
longer answers in it. If one living node knows that a token rests, all will; if none does, no node has ended the round,
and the restored token comes to rest in it. A token restored after its rest was announced stays where it is until the
next round, and makes up for missing visits there. Death reports that arrive too late for a round are evaluated in the
next, and at the end of a run `recover_missing_tokens` restores what is still missing.

The living must stay connected.
"""

from collections.abc import Sequence
from typing import Protocol

import torch
from torch import Tensor

from decentral.algorithms.tokens.token import Token
from decentral.algorithms.tokens.token_backups import BackupRecords, TokenBackup, format_nodes, lost_token_error, stamp
from decentral.algorithms.tokens.token_round import NOTICE, TOKEN, TokenRound, TokenState, WalkingMethod
from decentral.errors import ExcludedNodeError, LostNeighborError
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
    """Return the payloads of a run by kind: a token with these tensors, a notice, a backup, a report, a link."""
    numbers = torch.empty(5, dtype=torch.int64, device="cpu")
    loss = torch.empty((), dtype=torch.float64, device="cpu")
    link = torch.empty(3, dtype=torch.int64, device="cpu")
    report = torch.empty(2, tokens, dtype=torch.int64, device="cpu")
    return (*carried, numbers, loss), (numbers, loss), (*carried, numbers, loss.view(1)), (link, report), (link,)


class FaultTolerantRound(TokenRound):
    """A round in progress at one node, in a run that survives the failure of nodes.

    Raises:
        LostNeighborError: the living nodes are no longer connected, or a token and all its backups were lost.
        ExcludedNodeError: this node has rejoined, and lost its link before it could use it.
    """

    def __init__(self, method: FaultTolerantMethod, state: TokenState, peer: Peer) -> None:
        super().__init__(method, state, peer)
        assert method.chain is not None
        assert state.custody is not None
        self.chain: Chain = method.chain
        self.custody: BackupRecords = state.custody
        self.node, self.neighbors = peer.node, self.chain.neighbors_of(peer.node)
        self.budget = (peer.round + 1) * method.visits
        self.awaited_notices = {neighbor: set(range(method.tokens)) for neighbor in self.neighbors}

    async def run(self) -> Tensor:
        custody = self.custody
        for neighbor in {*self.neighbors}.intersection(self.peer.lost):
            custody.record_loss(neighbor)
        due, custody.gone = custody.new_links, [j for j in custody.gone if j not in custody.new_links]
        custody.new_links = [j for j in custody.gone if j not in self.peer.lost]
        custody.is_away &= not due
        if custody.is_away and not custody.new_links:
            raise ExcludedNodeError(f"node {self.node} has lost the neighbor through which it rejoined")
        self.update_living_neighbors()
        for neighbor in due:
            await self.handle_link(self.node, neighbor, self.peer.round)
        for neighbor in due:
            await self.tell_of_links(neighbor)
        return await super().run()

    async def host_resting_tokens(self) -> None:
        await super().host_resting_tokens()
        if not self.custody.is_away:
            await self.report_lost_links()

    def update_living_neighbors(self) -> None:
        """Update the living neighbors, and the walk among them."""
        self.living_neighbors = [neighbor for neighbor in self.neighbors if neighbor not in self.custody.gone]
        self.neighborhood = self.method.neighborhood(self.node).without(self.custody.gone)

    def is_over(self) -> bool:
        waits = any(self.awaited_notices[neighbor] for neighbor in self.living_neighbors)
        return self.custody.is_away or (not waits and len(self.losses) == self.method.tokens)

    def mean_loss(self) -> float:
        return super().mean_loss() if self.losses else 0.0

    async def handle_message(self, message: Message) -> None:
        sender, kind = message.sender, message.kind
        if kind == SENDER_DIED and sender == self.node:
            self.state.held.clear()  # the others restore them
            self.custody.is_away = True
        elif kind == SENDER_DIED:
            self.custody.record_loss(sender)
            self.update_living_neighbors()
            await self.report_lost_links()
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
            await self.handle_link(*message.payload[0].tolist(), *(each.clone() for each in message.payload[1:]))
            await self.report_lost_links()  # again, if this node did not know of the last link of an edge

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
        numbers = torch.tensor([number, token.visit, token.generation, self.node, backup_node], device="cpu")
        await self.handle_notice((numbers, torch.tensor(loss, dtype=torch.float64, device="cpu")))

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
            await self.notify(neighbor, payload)

    async def report_lost_links(self) -> None:
        """Report the links that this node has lost, and replace its backup nodes among them."""
        custody = self.custody
        for neighbor in [j for j in custody.gone if self.node not in custody.testimonies.get(j, ())]:
            for number, token in sorted(self.state.held.items()):
                if custody.custodians[number] == neighbor:
                    await self.send_backup(token)
            round = custody.read_first_round(self.node, neighbor)
            await self.handle_link(self.node, neighbor, round, custody.build_death_report(neighbor))

    async def handle_link(self, reporter: int, other: int, round: int, report: Tensor | None = None) -> None:
        """Record and pass on that a link has begun in a round; with `report: (2, K)`, that it has ended too."""
        custody, link = self.custody, torch.tensor([reporter, other, round], device="cpu")
        is_new = custody.record_link(reporter, other, round)
        if report is None:
            if is_new:
                await self.send_to_living((link,))
        elif round == custody.read_first_round(reporter, other) and reporter not in custody.testimonies.get(other, ()):
            custody.testimonies.setdefault(other, {})[reporter] = report
            await self.send_to_living((link, report))
            await self.restore_lost_tokens()

    async def tell_of_links(self, neighbor: int) -> None:
        """Tell a neighbor of all new links and all reports."""
        for edge, round in self.custody.linked_since.items():
            await self.notify(neighbor, (torch.tensor([*edge, round], device="cpu"),))
        for lost, reports in self.custody.testimonies.items():
            for reporter, report in reports.items():
                link = torch.tensor([reporter, lost, self.custody.read_first_round(reporter, lost)], device="cpu")
                await self.notify(neighbor, (link, report))

    def find_dead_nodes(self) -> set[int]:
        """Return the nodes that no token can reach from here; raise LostNeighborError if some may be alive."""
        reached, unvisited, nodes = {self.node}, [self.node], {*range(self.peer.nodes)}
        while unvisited:
            one = unvisited.pop()
            found = [j for j in self.chain.neighbors_of(one) if j not in reached and not self.custody.is_cut(one, j)]
            reached.update(found)
            unvisited += found
        dead = self.custody.testimonies.keys() - reached
        if len(reached) + len(dead) < len(nodes):
            one, other, *_ = map(min, self.chain.find_components(nodes - dead))
            raise LostNeighborError(
                f"without {format_nodes([*dead])}, which died, tokens cannot reach node {other} from node {one}; use "
                "a graph that stays connected without any single node"
            )
        return dead

    async def restore_lost_tokens(self) -> None:
        """Restore tokens that died, if all reports about their nodes are complete and the newest backup is here."""
        for number in self.custody.find_dropped_tokens(self.node):
            await self.restore_token(number)
        for group in self.chain.find_components(self.find_dead_nodes()):
            reporters = [(j, dead) for dead in group for j in self.chain.neighbors_of(dead) if j not in group]
            if not all(reporter in self.custody.testimonies[dead] for reporter, dead in reporters):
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
