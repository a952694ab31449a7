"""Stores the consensus steps of a run in the run's folder, so that a resumed run uses the same values.

The consensus step, gamma, is how far a node moves toward its neighbors in compressed gossip. With `consensus_step:
auto`, `ConsensusSteps` searches for a value before the run.
"""

from collections.abc import Callable, Mapping
from pathlib import Path

from pydantic import TypeAdapter, ValidationError

from decentral.errors import ConfigError
from decentral.runtime.atomic_write import write_atomically
from decentral.runtime.launch.world import World
from decentral.runtime.planning.consensus_step import ConsensusStepResult, ConsensusSteps

CONSENSUS_STEPS_FILE = "consensus_steps.json"
_ADAPTER = TypeAdapter(dict[str, ConsensusStepResult])


def load_consensus_steps(
    folder: Path | None, world: World | None = None, log: Callable[[str], None] | None = None
) -> ConsensusSteps:
    """Load the consensus steps that a run folder holds. Steps that are found later are saved there too.

    Args:
        folder: run folder; None if there is none yet. Nothing is saved then, until `write_consensus_steps` is called.
        world: ranks of the job; None for one process. Only node 0 reads the file, and only its first rank writes it.
            The other nodes get each step from node 0 in `ConsensusSteps.resolve`.
        log: called with one line for each consensus step.

    Raises:
        ConfigError: the file was not written by this program.
    """
    if folder is None or (world is not None and world.rank != 0):
        return ConsensusSteps(world, log=log)
    if world is not None and not world.ranks.is_first:
        # `world.rank` is the number of the node, which may consist of several ranks. This is a further rank of node 0,
        # which reads the file, but neither logs nor writes.
        return ConsensusSteps(world, _read(folder))
    return ConsensusSteps(world, _read(folder), log, lambda known: _write(folder, known))


def write_consensus_steps(steps: ConsensusSteps, folder: Path) -> None:
    """Save all known steps in a folder, such as a run folder that was made after the search for them."""
    if steps.known:
        _write(folder, steps.known)


def _read(folder: Path) -> dict[str, ConsensusStepResult]:
    path = folder / CONSENSUS_STEPS_FILE
    if not path.exists():
        return {}
    try:
        return _ADAPTER.validate_json(path.read_bytes())
    except ValidationError as error:
        raise ConfigError(
            f"{path} was not written by decentral; remove it to search for the consensus step sizes again"
        ) from error


def _write(folder: Path, known: Mapping[str, ConsensusStepResult]) -> None:
    write_atomically(folder / CONSENSUS_STEPS_FILE, _ADAPTER.dump_json(dict(known), indent=2) + b"\n")
