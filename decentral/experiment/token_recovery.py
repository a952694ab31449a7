"""End of a run that survives failures: restore missing tokens from their backups, and locate all tokens."""

import math
from collections.abc import Mapping
from typing import Any, cast

import torch

from decentral.algorithms.tokens.token import compute_digest
from decentral.algorithms.tokens.token_method import TokenMethod
from decentral.errors import LostMeetingError
from decentral.experiment.results.comparison import TokenLocation
from decentral.experiment.training.loop import FinalCallback
from decentral.interface.algorithm import Algorithm
from decentral.interface.peer import Peer
from decentral.runtime.drivers.driver import Driver
from decentral.runtime.token_recovery import restore_lost_tokens


def build_token_recovery(algorithm: Algorithm, driver: Driver, peers: Mapping[int, Peer]) -> FinalCallback | None:
    """Build what the nodes of a run do together after its last round; None unless tokens may be missing."""
    method = cast(TokenMethod, algorithm)
    return TokenRecovery(method, driver, peers) if algorithm.passes_tokens and method.survive else None


class TokenRecovery:
    """Recovery of missing tokens at the end of a run, and location of all tokens."""

    def __init__(self, algorithm: TokenMethod, driver: Driver, peers: Mapping[int, Peer]) -> None:
        self._algorithm, self._driver, self._peers = algorithm, driver, peers

    def __call__(self, states: Mapping[int, Any]) -> dict[str, Any]:
        """Restore missing tokens, and return where all of them are.

        Raises:
            LostNeighborError: a token was lost with all its backups.
        """
        try:
            return {"tokens": self._recover_and_locate(states)}
        except LostMeetingError:
            return {}  # the evaluation that follows reports the lost store

    def _recover_and_locate(self, states: Mapping[int, Any]) -> list[TokenLocation]:
        tokens: list[TokenLocation] = []
        while len(tokens) < self._algorithm.tokens:  # repeat if a node with a token failed meanwhile
            restore_lost_tokens(self._algorithm, self._driver, states, self._peers)
            rows = self._driver.gather({node: self._describe_held_tokens(state) for node, state in states.items()})
            tokens = [
                TokenLocation(
                    number=k, visit=int(visit), generation=int(generation), holder=node, digest=f"{int(crc):08x}"
                )
                for node, row in enumerate(rows)
                for k, (visit, generation, crc) in enumerate(
                    torch.tensor(row, dtype=torch.float64).view(-1, 3).tolist()
                )
                if not math.isnan(visit) and visit >= 0
            ]
        return sorted(tokens, key=lambda token: token.number)

    def _describe_held_tokens(self, state: Any) -> list[float]:
        """Return three numbers for each token: its visit, generation and digest; -1 if it is elsewhere."""
        row = [-1.0] * (3 * self._algorithm.tokens)
        for number, token in state.held.items():
            tensors = token.vectors if token.counts is None else [*token.vectors, token.counts]
            row[3 * number : 3 * number + 3] = token.visit, token.generation, compute_digest(tensors)
        return row
