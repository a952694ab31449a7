"""What each model must be, by the packets that are sent and read; and who has been averaged with whom.

A reply m to an offer q moves m - q from the owner, when it is sent, to the member, when it is read. So the sum of all
models changes by nothing but steps, outer steps, copies, and replies that a death keeps from being read.
"""

from collections import Counter, defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import networkx as nx
import torch
from torch import Tensor

from decentral.algorithms.streaming.messages import Act, Head, Numbers
from decentral.algorithms.streaming.streaming_node import Snapshot, StreamingNode
from decentral.compression.fused_pass import FusedPass, begin_pass
from decentral.compression.stream_codes import CODES
from tests.fault_schedules.simulation.observer import require
from tests.fault_schedules.streams.schedule import Schedule

Encoded = tuple[Head, Tensor]


class Outdated(NamedTuple):
    """A snapshot that its node wants to replace, and the references of the fragment, by stream."""

    snapshot: Tensor
    references: dict[int, Tensor]


@dataclass
class Account:
    """Of one life of a node. Offers are by the other node and the number of the exchange."""

    model: Tensor  # (d,) what it must be once nothing is in flight
    sent: dict[tuple[int, int], Encoded] = field(default_factory=dict)
    read: dict[tuple[int, int], Encoded] = field(default_factory=dict)


class Ledger:
    """Reads all messages. Of the nodes it learns only their outer steps, and the snapshots that copies replace.

    Attributes:
        copiers: the nodes that have wished to copy.
        met: by stream and fragment, the owners and members that have averaged it.
    """

    def __init__(self, schedule: Schedule, counts: Counter[str]) -> None:
        self.streams, self.counts, length = schedule.mixer.streams, counts, schedule.mixer.fragment or 1
        self.parts = [slice(start, start + length) for start in range(0, schedule.size, length)]
        self.accounts: dict[int, Account] = {}
        self.copiers: set[int] = set()
        self.met: dict[tuple[int, int], set[tuple[int, int]]] = defaultdict(set)
        self._snapshots: dict[int, Outdated | None] = {}  # of this call, by the number of messages before them
        self._void: set[tuple[int, int]] = set()  # owners and numbers of the wishes to copy that this call takes back

    def see_snapshot(self, node: StreamingNode, fused: FusedPass, fragment: int, taken: Snapshot) -> None:
        """Note a snapshot, whose numbers are known once its pass has run."""
        (snapshot, outer_step, copies), account, part = taken, self.accounts[node.peer.node], self.parts[fragment]
        if outer_step is not None:
            fused.add_(account.model[part], outer_step)
        for key, (head, _) in [*account.sent.items()]:
            if head.act == Act.COPY and head.fragment == fragment:  # a node copies once
                del account.sent[key]
        self._void |= {(to, h.number) for to, h, _ in node.queued if h.act == Act.COPY and h.fragment == fragment}
        self._snapshots[len(node.queued)] = None
        if copies:
            self.copiers.add(node.peer.node)
            streams = node.state.streams.items()
            references = {index: each.reference[part].clone() for index, each in streams if each.reference is not None}
            kept = torch.empty_like(account.model[part])
            fused.scale(kept, snapshot)
            self._snapshots[len(node.queued)] = Outdated(kept, references)

    def see_sent(self, node: int, packets: list[tuple[int, Head, Numbers | None]]) -> None:
        account, outdated = self.accounts[node], None
        copied: dict[int, tuple[Outdated, list[Encoded]]] = {}
        for position, (to, head, numbers) in enumerate(packets):
            self.counts["moves"] += head.act == Act.MOVE
            sent: Any = numbers and numbers.packed
            outdated = self._snapshots.get(position, outdated)
            if head.act == Act.OFFER:
                account.sent[to, head.number] = head, sent
            elif head.act == Act.COPY and (to, head.number) not in self._void:
                assert outdated is not None
                packed = CODES[16].pack(outdated.snapshot)
                account.sent[to, head.number] = head._replace(bits=16), packed
            elif head.act == Act.REPLY and (offer := account.read.pop((to, head.number), None)) and head.bits:
                self.met[head.stream, head.fragment].add((node, to))
                self._move(account, (head, sent), offer, -1.0)
                if outdated:
                    copied.setdefault(head.number, (outdated, []))[1].append(offer)
        for outdated, offers in copied.values():
            self._copy_as_owner(account, outdated, offers)
        self._snapshots.clear()
        self._void.clear()

    def _copy_as_owner(self, account: Account, outdated: Outdated, offers: list[Encoded]) -> None:
        self.counts["copies"] += 1
        model = account.model[self.parts[offers[0][0].fragment]].sub_(outdated.snapshot)
        for head, packed in offers:
            fused = begin_pass(model)
            fused.add_decoded_(model, head.bits, [packed], 1 / len(offers))
            fused.run()
            if head.is_relative:
                model.add_(outdated.references[head.stream], alpha=1 / len(offers))

    def see_read(self, node: int, sender: int, head: Head, packed: Any) -> None:
        account = self.accounts[node]
        if head.act == Act.OFFER:
            account.read[sender, head.number] = head, packed
        is_reply = head.act in (Act.REPLY, Act.NO_LEADER)
        if is_reply and (offer := account.sent.pop((sender, head.number), None)) and head.bits:
            self.counts["copies" if offer[0].act == Act.COPY else "averages"] += 1
            self._move(account, (head, packed), offer, 1.0)

    def see_loss(self, node: int, neighbor: int) -> None:
        account = self.accounts[node]
        account.sent = {key: offer for key, offer in account.sent.items() if key[0] != neighbor}

    def _move(self, account: Account, reply: Encoded, offer: Encoded, sign: float) -> None:
        require(reply[0].is_relative == offer[0].is_relative, "a reply and its offer have different references")
        model = account.model[self.parts[reply[0].fragment]]
        fused = begin_pass(model)  # torch's operations would take ten times as long
        if reply[0].bits == offer[0].bits:
            fused.add_differences_(model, reply[0].bits, reply[1], [offer[1]], sign)
        else:
            fused.add_decoded_(model, reply[0].bits, [reply[1]], sign)
            fused.add_decoded_(model, offer[0].bits, [offer[1]], -sign)
        fused.run()

    def check_model(self, node: int, x: Tensor, size: float) -> None:
        """Require that a node with nothing in flight has its account's model, of numbers of about this size."""
        error = (x - self.accounts[node].model).abs().max().item()
        require(error <= 2e-6 * size, f"the mean is not kept: node {node} is {error:.2g} from its account")

    def find_starved(self, nodes: Collection[int]) -> str:
        """Name a fragment whose exchanges since `met` was cleared do not join these nodes in some stream, if any."""
        for index, stream in enumerate(self.streams):
            members = {*stream.members} & {*nodes}
            for fragment in range(len(self.parts) * (len(members) > 1)):
                if not any(members <= {*part} for part in find_components(stream.members, self.met[index, fragment])):
                    return f"fragment {fragment} of stream {index} starves: only {self.met[index, fragment]} have met"
        return ""


def find_components(nodes: Collection[int], pairs: Collection[tuple[int, int]]) -> list[list[int]]:
    """Return the parts of `nodes` that pairs of them join."""
    sets = nx.utils.UnionFind(nodes)
    for pair in pairs:
        if pair[0] in nodes and pair[1] in nodes:
            sets.union(*pair)
    return [sorted(part) for part in sets.to_sets()]
