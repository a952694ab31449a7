"""How many ranks a node has, and what they are called."""

from typing import Literal

from decentral.errors import ConfigError
from decentral.runtime.launch.launchers.detection import LaunchedRank

RanksPerNode = int | Literal["host"]


def count_ranks_per_node(setting: RanksPerNode, launched: LaunchedRank | None) -> int:
    """Return the number that a setting means on this host.

    Raises:
        ConfigError: the setting is invalid, or the launcher does not tell how many ranks this host has.
    """
    if setting != "host":
        if not isinstance(setting, int) or isinstance(setting, bool) or setting < 1:
            raise ConfigError(f'found ranks_per_node={setting!r}; required: a whole number from 1, or "host"')
        return setting
    if launched is None:
        return 1
    if launched.local_size is None:
        raise ConfigError(
            f'found ranks_per_node="host", but no number of ranks on this host from {launched.launcher}; set '
            "LOCAL_WORLD_SIZE, or give the number itself"
        )
    return launched.local_size


def check_rank_count(launched: LaunchedRank, nodes: int, ranks_per_node: int) -> None:
    """Raise ConfigError unless a launcher has started the ranks of so many nodes."""
    if launched.size == nodes * ranks_per_node:
        return
    rule = "one rank is one node" if ranks_per_node == 1 else f"a node has {ranks_per_node} ranks"
    fitting, rest = divmod(launched.size, ranks_per_node)
    raise ConfigError(
        f"{launched.launcher} started {launched.size} ranks for nodes: {nodes}; {rule}, so start "
        f"{nodes * ranks_per_node} ranks" + ("" if rest else f" or set -s nodes={fitting}")
    )


def name_rank(rank: int, ranks_per_node: int) -> str:
    """Return what messages call a rank of the job: `node 3`, or `rank 1 of node 3`."""
    node, index = divmod(rank, ranks_per_node)
    return f"node {node}" if ranks_per_node == 1 else f"rank {index} of node {node}"


def list_ranks(nodes: list[int], ranks_per_node: int) -> list[int]:
    """Return the ranks of the job that form some nodes."""
    return [node * ranks_per_node + index for node in nodes for index in range(ranks_per_node)]
