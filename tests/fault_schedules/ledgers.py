"""What methods conserve: mass, with a ledger of what failures took away, and tokens. Written from the equations."""

from typing import Any

import numpy as np

from decentral.algorithms import ADPSGD, DSGD, AsyncGradientPush, MomentumTracking, StochasticGradientPush
from decentral.algorithms.mixers.pairwise import REPLY
from decentral.algorithms.tokens.token_method import TokenMethod
from decentral.algorithms.tokens.token_round import TOKEN
from decentral.runtime.simulator.packets import Packet
from tests.contract.problems import DIMENSION
from tests.fault_schedules.invariants import Invariant, View, require
from tests.fault_schedules.methods import LR, Method


def require_mass(found: Any, expected: Any, where: str) -> None:
    error = np.abs(found - expected).max()
    require(error < 1e-9, f"mass {where} is off by {error:.3g}")


def read_mass(state: Any) -> Any:
    """Return `(d + 1,)`: a node's weight times its model, and the weight, which is 1 unless it is of push-sum."""
    return np.append(state.x.numpy(), 1.0) * float(getattr(state, "weight", 1.0))


def read_payload(packet: Packet) -> Any:
    """Return `(d + 1,)`: the same of a message."""
    return np.append(packet.payload[0].numpy(), float(packet.payload[1]) if len(packet.payload) > 1 else 1.0)


class Ledger(Invariant):
    """After each event: mass at living nodes + under way + lost = what starts, returns and gradients have brought."""

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.brought, self.lost = np.zeros((2, DIMENSION + 1))  # lost with dead nodes and dropped messages
        self.under_way: dict[Packet, Any] = {}
        self.dropped: set[Packet] = set()
        self.counted: set[int] = set()

    def load(self, packet: Packet, mass: Any) -> None:
        """Record what a message is to add to its receiver."""
        if packet in self.dropped:
            self.lost += mass
        else:
            self.under_way[packet] = mass

    def on_gradient(self, node: int, gradient: Any) -> None:
        weight = float(self.view.states[node].weight) if getattr(self.view.algorithm, "weigh", False) else 1.0
        self.brought[:-1] -= LR * weight * gradient

    def on_take(self, packet: Packet) -> None:
        del self.under_way[packet]

    def on_drop(self, packet: Packet) -> None:
        self.dropped.add(packet)
        self.lost += self.under_way.pop(packet, 0.0)

    def on_down(self, node: int) -> None:
        self.lost += read_mass(self.view.states[node])
        self.counted.remove(node)

    def on_event(self, at_s: float) -> None:
        states = self.view.states
        for node in {*self.view.living} - self.counted:
            self.brought += np.append(states[node].x.numpy(), 1.0)
            self.counted.add(node)
        held = sum(read_mass(states[node]) for node in self.counted)
        require_mass(held + sum(self.under_way.values()) + self.lost, self.brought, "of all nodes and messages")


class PushLedger(Ledger):
    """Of asynchronous push-sum: a push carries a_ji (y, w)."""

    def on_send(self, packet: Packet) -> None:
        self.load(packet, self.view.peers[packet.receiver].rows(0).weights[packet.sender] * read_payload(packet))


class PairLedger(Ledger):
    """Of AD-PSGD: a reply carries -d. Of two requests that cross, the one that is read later carries it."""

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.requests: dict[int, tuple[Packet, Any]] = {}  # the last of each node

    def on_send(self, packet: Packet) -> None:
        vector = np.append(packet.payload[0].numpy(), 0.0)
        if packet.tag == (REPLY,):
            self.load(packet, -vector)
        else:
            self.requests[packet.sender] = packet, vector

    def on_take(self, packet: Packet) -> None:
        if packet in self.under_way:
            super().on_take(packet)
        elif self.view.states[packet.receiver].mixer.asked == packet.sender:
            request, offered = self.requests[packet.receiver]
            self.load(request, (offered - np.append(packet.payload[0].numpy(), 0.0)) / 2)


class ExchangeLedger(Invariant):
    """Of plain gossip and push-sum in rounds, after each step, whatever fails in it.

    A node that applies the message of j gains w_ij y_j and gives w_ji y_i. Node j books the opposite, unless the
    message to it was dropped: only then does mass leave the living.
    """

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.expected: dict[int, Any] = {}
        self.sent: dict[tuple[int, int], Any] = {}

    def on_round(self, round: int) -> None:
        self.expected = {node: read_mass(self.view.states[node]) for node in self.view.living} | self.expected
        self.sent.clear()

    def on_gradient(self, node: int, gradient: Any) -> None:
        self.expected[node][:-1] -= LR * gradient

    def on_send(self, packet: Packet) -> None:
        weight = self.view.find_weight(packet.sender, packet.receiver)
        self.sent[packet.sender, packet.receiver] = weight * read_payload(packet)

    def on_take(self, packet: Packet) -> None:
        i, j = packet.receiver, packet.sender
        self.expected[i] += self.sent[j, i] - self.sent[i, j]

    def on_down(self, node: int) -> None:
        del self.expected[node]

    def on_step(self, node: int) -> None:
        require_mass(read_mass(self.view.states[node]), self.expected[node], f"of node {node}")


class MeanOfParts(Invariant):
    """A round moves the sum of each part's models by its own gradients, unless a link changed in the last two."""

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.links: set[tuple[int, int]] = set()
        self.parts: list[list[int]] = []
        self.expected: Any = None
        self.quiet_rounds = 0

    def on_down(self, node: int) -> None:
        self.links = {(node, -1)}

    def on_link(self, node: int, neighbor: int) -> None:
        self.on_down(node)

    def on_gradient(self, node: int, gradient: Any) -> None:
        self.expected[node] -= LR * gradient

    def on_round(self, round: int) -> None:
        links, models = self.view.list_links(), self.view.copy_models()
        if links == self.links and all((j, i) in links for i, j in links):
            self.quiet_rounds += 1
        else:
            self.links, self.parts, self.quiet_rounds = links, self.view.find_parts(), 0
        for part in self.parts if self.quiet_rounds > 1 else ():
            require_mass(models[part].sum(axis=0), self.expected[part].sum(axis=0), f"of {part} before round {round}")
        self.expected = models


class CorrectionSum(Invariant):
    """Of momentum tracking, which keeps no mean: a part's corrections sum to zero once all know whom they have lost."""

    def on_round(self, round: int) -> None:
        links, states = self.view.list_links(), self.view.states
        for part in self.view.find_parts() if all((j, i) in links for i, j in links) else ():
            require_mass(sum(states[node].correction.numpy() for node in part), 0.0, f"of the corrections of {part}")


class TokenCount(Invariant):
    """No token is ever in two places in one generation; after the faults each is in one, with all its visits."""

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.under_way: dict[Packet, tuple[int, int]] = {}  # number and generation
        self.round = 0

    def on_send(self, packet: Packet) -> None:
        if packet.tag == (TOKEN,):
            number, _, generation, *_ = packet.payload[-2].tolist()
            self.under_way[packet] = number, generation

    def on_take(self, packet: Packet) -> None:
        self.under_way.pop(packet, None)

    on_drop = on_take

    def list_held(self) -> list[Any]:
        return [token for node in self.view.living for token in self.view.states[node].held.values()]

    def on_event(self, at_s: float) -> None:
        found = [*self.under_way.values(), *((token.number, token.generation) for token in self.list_held())]
        require(len(found) == len({*found}), "tokens are doubled")

    def on_round(self, round: int) -> None:
        self.round = round
        if not self.view.down and not any(state.custody.is_away for state in self.view.states.values()):
            self.on_end()

    def on_end(self) -> None:
        method = self.view.algorithm
        found = sorted((token.number, token.visit) for token in self.list_held())
        expected = [(number, self.round * method.visits) for number in range(method.tokens)]
        require(found == expected, f"tokens and their visits are {found}, required: {expected}")


def choose_ledgers(method: Method) -> list[type[Invariant]]:
    """Return the invariants of what a method conserves."""
    ledgers: list[type[Invariant]] = [MeanOfParts] if method.keeps_mean else []
    match method.algorithm:
        case TokenMethod():
            return [TokenCount]
        case MomentumTracking():
            return [CorrectionSum]
        case ADPSGD(max_slowdown=None):  # the models of nodes that are left behind are not kept
            return [PairLedger]
        case AsyncGradientPush(max_slowdown=None):
            return [PushLedger]
        case StochasticGradientPush(delay=0):
            return [ExchangeLedger]
        case DSGD() if method.algorithm.compression == DSGD(local=method.algorithm.local).compression:
            return [ExchangeLedger, *ledgers]
    return ledgers
