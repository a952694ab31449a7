"""Predict the traffic of a token method, in which models walk over the graph.

What a node sends depends on where the tokens are, so a dry run of one node cannot count it. The tokens' paths do not
depend on the data, however, so all nodes are simulated together on tensors without values.
"""

from dataclasses import fields, replace
from math import ceil
from typing import cast

import torch
from torch import Tensor

from decentral.algorithms.tokens.counting_round import COUNT_MESSAGE_KINDS
from decentral.algorithms.tokens.token_method import TokenMethod
from decentral.algorithms.tokens.token_round import TOKEN
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.interface.peer import LossAndGradient, Payload
from decentral.runtime.drivers.dry_run import ExchangeRecord, RoundRecord
from decentral.runtime.drivers.lockstep import LockstepDriver
from decentral.runtime.transport.frames import HEADER_BYTES, count_frame_bytes, payload_bytes

TRIAL_MESSAGES = 20_000  # approximate limit on the messages of a simulation, all nodes together


def is_token_method(prepared: PreparedRun) -> bool:
    """Whether the method's models are tokens that walk over the graph."""
    return prepared.algorithm.passes_tokens


def bytes_per_round(prepared: PreparedRun) -> list[float]:
    """Return the bytes that each node sends in a round, headers included: the mean over the first rounds."""
    algorithm = _get_token_method(prepared)
    assert prepared.topology is not None
    edges = len(prepared.topology.edges)
    queries = _count_queries_per_visit(algorithm)
    messages = algorithm.tokens * (algorithm.visits * (1 + 2 * ceil(queries)) + 2 * edges)
    max_rounds = max(1, TRIAL_MESSAGES // messages) * getattr(algorithm, "every", 1)
    rounds = min(prepared.training_schedule.rounds, max_rounds)
    driver = LockstepDriver([_empty_gradient] * prepared.nodes)
    peers = {node: prepared.build_peer(node) for node in range(prepared.nodes)}
    states = {node: algorithm.init(prepared.meta_vector(), peer) for node, peer in peers.items()}
    for round in range(rounds):
        for peer in peers.values():
            peer.round = round
        driver.advance({node: algorithm.step(states[node], peers[node]) for node in peers}, round)
    return [driver.bytes_sent[node] / rounds for node in peers]


def state_and_largest_frame(prepared: PreparedRun, node: int) -> tuple[list[object], int]:
    """Return the parts of a node's State, and the bytes of the largest message.

    The parts leave out model and optimizer. They include as many tokens as a node holds on average, rounded up.
    """
    algorithm = _get_token_method(prepared)
    x = prepared.meta_vector()
    state = algorithm.init(x, prepared.build_peer(node))
    kinds = algorithm.kinds(x)
    parts = [getattr(state, field.name) for field in fields(state) if field.name not in ("x", "local", "held")]
    tokens = [kinds[TOKEN]] * ceil(algorithm.tokens / prepared.nodes)
    return [*parts, tokens], HEADER_BYTES + max(map(payload_bytes, kinds))


def _get_token_method(prepared: PreparedRun) -> TokenMethod:
    return cast(TokenMethod, prepared.algorithm)


def build_token_round(prepared: PreparedRun) -> list[RoundRecord]:
    """Return the record of one token's round, as a dry run would give it.

    Each visit has its gradients, the message with the token, and any queries for the neighbors' counts of visits. Time
    that tokens spend waiting is not counted.
    """
    algorithm = _get_token_method(prepared)
    hop = [_build_exchange(1, algorithm.kinds(prepared.meta_vector())[TOKEN])]
    if queries := ceil(_count_queries_per_visit(algorithm)):
        hop += [_build_exchange(queries, kind) for kind in COUNT_MESSAGE_KINDS]
    gradients = algorithm.steps_per_round(1) // algorithm.tokens if algorithm.model_walks else algorithm.visits
    return [RoundRecord(gradients, [replace(sent) for _ in range(algorithm.visits) for sent in hop])]


def _build_exchange(neighbors: int, payload: Payload) -> ExchangeRecord:
    """Return the record of an exchange of one payload with a number of neighbors, which no computation hides."""
    frame_bytes = count_frame_bytes(payload)
    return ExchangeRecord(neighbors, neighbors, frame_bytes, distinct_messages=1, overlapped_gradients=0)


def _count_queries_per_visit(algorithm: TokenMethod) -> float:
    """Return how many neighbors are asked for their counts of visits before a hop, on average over the nodes."""
    if algorithm.counts_at == "token":
        return 0.0
    assert algorithm.chain is not None
    if algorithm.walk.requires == "proposed node's count":
        return 1.0
    return len(algorithm.chain.neighbors) / algorithm.chain.n


def _empty_gradient(at: Tensor) -> LossAndGradient:
    """Return a loss and a gradient without values, in place of a node's objective."""
    return LossAndGradient(torch.empty((), device="meta"), torch.empty_like(at))
