"""What methods conserve: mass, with a ledger of what failures took away, and tokens. Written from the equations."""

from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from decentral.algorithms import ADPSGD, DSGD, AsyncGradientPush, MomentumTracking, StochasticGradientPush
from decentral.algorithms.mixers.pairwise import REPLY
from decentral.algorithms.tokens.token_method import TokenMethod
from decentral.algorithms.tokens.token_round import TOKEN
from tests.algorithms.contract.problems import DIMENSION
from tests.fault_schedules.methods.catalog import LR, Method
from tests.fault_schedules.methods.invariants import Invariant, View
from tests.fault_schedules.methods.trainer import Trainer
from tests.fault_schedules.simulation.links import Link, Packet
from tests.fault_schedules.simulation.observer import require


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
    """At any time: the mass at living nodes and in unread messages is what starts, returns and gradients have brought.

    A node that goes down takes its mass away. A message that is lost stays unread.
    """

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.brought = np.zeros(DIMENSION + 1)
        self.unread: dict[Packet, Any] = {}  # what each is to add to its receiver

    def on_up(self, rank: Trainer) -> None:
        self.brought += np.append(rank.x.numpy(), 1.0)

    def on_down(self, rank: Trainer) -> None:
        self.brought -= read_mass(rank.replica.state)

    def on_gradient(self, rank: Trainer, gradient: Tensor) -> None:
        weight = float(rank.replica.state.weight) if getattr(self.view.algorithm, "weigh", False) else 1.0
        self.brought[:-1] -= LR * weight * gradient.numpy()

    def on_take(self, packet: Packet) -> None:
        del self.unread[packet]

    def on_turn(self) -> None:
        held = sum(read_mass(rank.replica.state) for rank in self.view.living.values())
        require_mass(held + sum(self.unread.values()), self.brought, "of all nodes and messages")


class PushLedger(Ledger):
    """Of asynchronous push-sum: a push carries a_ji (y, w)."""

    def on_send(self, packet: Packet) -> None:
        self.unread[packet] = self.view.find_weight(packet.sender, packet.receiver) * read_payload(packet)


class PairLedger(Ledger):
    """Of AD-PSGD: a reply carries -d. Of two requests that cross, the one that is read later carries it."""

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.requests: dict[int, tuple[Packet, Any]] = {}  # the last of each node

    def on_send(self, packet: Packet) -> None:
        vector = np.append(packet.payload[0].numpy(), 0.0)
        if packet.tag == (REPLY,):
            self.unread[packet] = -vector
        else:
            self.requests[packet.sender] = packet, vector

    def on_take(self, packet: Packet) -> None:
        if packet in self.unread:
            super().on_take(packet)
        elif self.view.get_state(packet.receiver).mixer.asked == packet.sender:
            request, offered = self.requests[packet.receiver]
            self.unread[request] = (offered - np.append(packet.payload[0].numpy(), 0.0)) / 2


class ExchangeLedger(Invariant):
    """Of plain gossip and push-sum in rounds, after each step, whatever fails in it.

    A node that applies the message of j gains w_ij y_j and gives w_ji y_i. Node j books the opposite, unless the
    message to it was dropped: only then does mass leave the living.
    """

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.expected: dict[int, Any] = {}
        self.given: dict[tuple[int, int], Any] = {}  # by sender and receiver, in the sender's last step

    def _weigh(self, packet: Packet) -> Any:
        return self.view.find_weight(packet.sender, packet.receiver) * read_payload(packet)

    def on_up(self, rank: Trainer) -> None:
        self.expected[rank.number] = read_mass(rank.replica.state)

    def on_gradient(self, rank: Trainer, gradient: Tensor) -> None:
        self.expected[rank.number][:-1] -= LR * gradient.numpy()

    def on_send(self, packet: Packet) -> None:
        self.given[packet.sender, packet.receiver] = self._weigh(packet)

    def on_take(self, packet: Packet) -> None:
        self.expected[packet.receiver] += self._weigh(packet) - self.given[packet.receiver, packet.sender]

    def on_step(self, rank: Trainer) -> None:
        require_mass(read_mass(rank.replica.state), self.expected[rank.number], f"of node {rank.number}")


class _Entry(NamedTuple):
    """What a node has at the beginning of a round."""

    node: int
    links: list[Link]
    value: Any


class OfParts(Invariant):
    """Checks the values that all nodes of a part have at the beginning of one round, whenever each begins it.

    A part counts only if both ends of each of its links use the link then.
    """

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self._entries: dict[tuple[Link, int], _Entry] = {}  # by a node's end of a link, and the round

    def read(self, rank: Trainer) -> Any:
        """Return a node's value; None if its part is not to be checked."""
        raise NotImplementedError

    def check(self, values: dict[int, Any], round: int) -> None:
        raise NotImplementedError

    def on_begin(self, rank: Trainer) -> None:
        if (value := self.read(rank)) is None:
            return
        round = rank.replica.round
        part = [_Entry(rank.number, rank.list_links(), value)]
        self._entries |= {(link, round): part[0] for link in part[0].links}
        for entry in part:
            for link in entry.links:
                if (other := self._entries.get((link.other, round))) is None:
                    return
                if all(other.node != each.node for each in part):
                    part.append(other)
        self.check({entry.node: entry.value for entry in part}, round)


class MeanOfParts(OfParts):
    """A round moves the sum of each part's models by its own gradients, unless a link changed in the last two."""

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.expected: dict[int, Any] = {}  # by node, its model if it had not communicated in the last round
        self.links: dict[int, list[list[Link]]] = {}  # by node, at the beginning of each round

    def on_up(self, rank: Trainer) -> None:
        self.links[rank.number] = []

    def on_gradient(self, rank: Trainer, gradient: Tensor) -> None:
        self.expected[rank.number] -= LR * gradient.numpy()

    def read(self, rank: Trainer) -> Any:
        history = self.links[rank.number]
        history.append(rank.list_links())
        x = rank.x.numpy()
        excess = x - self.expected[rank.number] if history[-3:] == [history[-1]] * 3 else None
        self.expected[rank.number] = x.copy()
        return excess

    def check(self, values: dict[int, Any], round: int) -> None:
        require_mass(sum(values.values()), 0.0, f"of {sorted(values)} before round {round}")


class CorrectionSum(OfParts):
    """Of momentum tracking, which keeps no mean: a part's corrections sum to zero once all know whom they have lost."""

    def read(self, rank: Trainer) -> Any:
        return rank.replica.state.correction.numpy().copy()

    def check(self, values: dict[int, Any], round: int) -> None:
        require_mass(sum(values.values()), 0.0, f"of the corrections of {sorted(values)}")


class TokenCount(OfParts):
    """No token is ever in two places in one generation; after the faults each is in one, with all its visits."""

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.unread: dict[Packet, tuple[int, int]] = {}  # number and generation
        self.last: tuple[dict[int, Any], int] = {}, 0  # the arguments of the last check

    def on_send(self, packet: Packet) -> None:
        if packet.tag == (TOKEN,):
            number, _, generation, *_ = packet.payload[-2].tolist()
            self.unread[packet] = number, generation

    def on_take(self, packet: Packet) -> None:
        self.unread.pop(packet, None)

    def on_turn(self) -> None:
        held = (token for rank in self.view.living.values() for token in rank.replica.state.held.values())
        found = [*self.unread.values(), *((token.number, token.generation) for token in held)]
        require(len(found) == len({*found}), "tokens are doubled")

    def read(self, rank: Trainer) -> Any:
        state = rank.replica.state
        return None if state.custody.is_away else [(token.number, token.visit) for token in state.held.values()]

    def check(self, values: dict[int, Any], round: int) -> None:
        self.last = values, round
        if len(values) == self.view.schedule.topology.nodes:
            self.on_end()

    def on_end(self) -> None:
        values, round = self.last
        method = self.view.algorithm
        found = sorted(token for held in values.values() for token in held)
        expected = [(number, round * method.visits) for number in range(method.tokens)]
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
