"""Restore and locate the tokens at the end of a run that survives failures.

A token is a model that walks the graph. If a token was lost with its node, it is restored from a backup at another node
before the last evaluation, which then records where each token is.
"""

import math
from collections.abc import Mapping
from typing import Any, cast

import torch

from decentral.algorithms.tokens.token import compute_digest
from decentral.algorithms.tokens.token_method import TokenMethod
from decentral.errors import LostBarrierError
from decentral.experiment.loops.loop import FinalCallback
from decentral.experiment.results.comparison import TokenLocation
from decentral.interface.algorithm import Algorithm
from decentral.interface.peer import Peer
from decentral.runtime.drivers.driver import Driver
from decentral.runtime.token_recovery import restore_lost_tokens


def build_token_recovery(algorithm: Algorithm, driver: Driver, peers: Mapping[int, Peer]) -> FinalCallback | None:
    """Build the callback that all living nodes run together after the last round, before the last evaluation.

    The callback restores lost tokens in the states that it gets, in place, and returns `{"tokens": locations}` as
    keywords for that evaluation. There is no callback unless the algorithm passes tokens and has `survive` set.
    """
    method = cast(TokenMethod, algorithm)

    def conclude(states: Mapping[int, Any]) -> dict[str, Any]:
        try:
            return {"tokens": _recover_and_locate(method, driver, states, peers)}
        except LostBarrierError:
            return {}  # the evaluation that follows is skipped too, and says so

    return conclude if algorithm.passes_tokens and method.survive else None


def _recover_and_locate(
    method: TokenMethod, driver: Driver, states: Mapping[int, Any], peers: Mapping[int, Peer]
) -> list[TokenLocation]:
    """Restore missing tokens, and return the locations of all tokens.

    Raises:
        LostNeighborError: a token was lost with all its backups.
    """
    tokens: list[TokenLocation] = []
    while len(tokens) < method.tokens:  # repeat if a node with a token failed meanwhile
        restore_lost_tokens(method, driver, states, peers)
        rows = driver.gather({node: _describe_held_tokens(method, state) for node, state in states.items()})
        tokens = []
        for node, row in enumerate(rows):
            triples = torch.tensor(row, dtype=torch.float64, device="cpu").view(-1, 3).tolist()
            tokens += [
                TokenLocation(
                    number=number, visit=int(visit), generation=int(generation), holder=node, digest=f"{int(crc):08x}"
                )
                for number, (visit, generation, crc) in enumerate(triples)
                if not math.isnan(visit) and visit >= 0  # NaN means a failed node, and -1 a token that it does not hold
            ]
    return sorted(tokens, key=lambda token: token.number)


def _describe_held_tokens(method: TokenMethod, state: Any) -> list[float]:
    """Return three numbers for each token in one flat list; all three are -1 if the node does not hold the token.

    They are the number of its visits, its generation (how often it was restored), and the CRC-32 of its tensors.
    """
    row = [-1.0] * (3 * method.tokens)
    for number, token in state.held.items():
        tensors = token.vectors if token.counts is None else [*token.vectors, token.counts]
        row[3 * number : 3 * number + 3] = token.visit, token.generation, compute_digest(tensors)
    return row
