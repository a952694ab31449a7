"""Automatic consensus steps: rank 0 searches once for each method of a job and broadcasts the result.

The consensus step, gamma, is how far a method with compressed gossip moves its model toward its neighbors' in a round.
"""

import json
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from hashlib import sha256
from typing import TYPE_CHECKING, Any, TypeVar, cast

from pydantic import BaseModel, ConfigDict

from decentral.compression import Space, to_section
from decentral.config.resolved_methods import describe_compression
from decentral.errors import ConfigError
from decentral.runtime.launch.world import World
from decentral.topology.topology import Topology

if TYPE_CHECKING:
    from decentral.compression.consensus_step import SearchResult

AUTO = "auto"
"""Value of a method's `consensus_step` until the search has replaced it."""
_DIGEST_TURNS = 16
"""Number of turns of a schedule that enter its digest."""

A = TypeVar("A")


class ConsensusStepResult(BaseModel):
    """A consensus step, with the outcomes of all steps that were tried."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    consensus_step: float
    why: str
    compression: dict[str, Any]
    parameters: int
    nodes: int
    scale: float
    tried: dict[str, str]

    @classmethod
    def from_search(cls, result: "SearchResult", section: Any, graph: Topology, space: Space) -> "ConsensusStepResult":
        words = " ".join(describe_compression(section)) or section.name
        return cls(
            consensus_step=result.gamma,
            why=f"consensus step {result.gamma:.3g} for {words} on {graph.name} of {graph.nodes}: {result}",
            compression=section.model_dump(mode="json"),
            parameters=space.size,
            nodes=graph.nodes,
            scale=result.scale,
            tried={f"{trial.gamma:.5f}": trial.outcome for trial in result.trials},
        )


class ConsensusSteps:
    """The consensus steps of a job's methods.

    Args:
        world: the ranks of the job; None to search in every process that calls `resolve`.
        known: earlier results, by `compute_search_key`.
        log: called with one line for each step that a method uses, once.
        keep: called with all known results after a search, by the process that searched.
    """

    def __init__(
        self,
        world: World | None = None,
        known: Mapping[str, ConsensusStepResult] | None = None,
        log: Callable[[str], None] | None = None,
        keep: Callable[[Mapping[str, ConsensusStepResult]], None] | None = None,
    ) -> None:
        self._world = world
        self._report = log
        self._keep = keep
        self.known = dict(known or {})
        self._reported = set[str]()
        self._agreed: dict[str, ConsensusStepResult] = {}

    def resolve(self, algorithm: A, graph: Topology | None, space: Space) -> A:
        """Return a method or mixer with `consensus_step: auto` replaced by the step found; any other unchanged.

        Raises:
            ConfigError: no consensus step converges.
        """
        if graph is None or getattr(algorithm, "consensus_step", None) != AUTO:
            return algorithm
        section = to_section(cast(Any, algorithm).compression)
        result = self._find(graph, section, space)
        if self._report is not None and result.why not in self._reported:
            self._reported.add(result.why)
            self._report(result.why)
        return cast(A, replace(cast(Any, algorithm), consensus_step=result.consensus_step))

    def _find(self, graph: Topology, section: Any, space: Space) -> ConsensusStepResult:
        key = compute_search_key(graph, section, space)
        search = partial(self._search, key, graph, section, space)
        if self._world is None or self._world.size == 1:
            return search()
        if key not in self._agreed:
            self._agreed[key] = self._search_on_rank_0(self._world, key, search)
        return self._agreed[key]

    def _search(self, key: str, graph: Topology, section: Any, space: Space) -> ConsensusStepResult:
        if key not in self.known:
            from decentral.compression.consensus_step import find_consensus_step  # imports numba

            result = find_consensus_step(graph, section, space)
            self.known[key] = ConsensusStepResult.from_search(result, section, graph, space)
            if self._keep is not None:
                self._keep(self.known)
        return self.known[key]

    def _search_on_rank_0(
        self, world: World, key: str, search: Callable[[], ConsensusStepResult]
    ) -> ConsensusStepResult:
        text = ""
        if world.is_first:
            try:
                text = search().model_dump_json()
            except ConfigError as error:
                world.broadcast_text(f"consensus step/{key}", json.dumps(str(error)))
                raise
        text = world.broadcast_text(f"consensus step/{key}", text)
        if text.startswith('"'):  # a JSON string is rank 0's error, a JSON object its result
            fault = ConfigError(json.loads(text))
            fault.echo = True
            raise fault
        return ConsensusStepResult.model_validate_json(text)


def compute_search_key(graph: Topology, section: Any, space: Space) -> str:
    """Return a digest of everything that the search depends on; of a schedule, only the first turns."""
    schedule = graph.schedule
    digest = sha256(repr((section.model_dump(), *space.__dict__.values(), graph.nodes, schedule.period)).encode())
    for turn in range(min(schedule.period or _DIGEST_TURNS, _DIGEST_TURNS)):
        matrix = schedule.matrix(turn).sparse
        for part in (matrix.indptr, matrix.indices, matrix.data):
            digest.update(part.tobytes())
    return digest.hexdigest()[:16]
