"""Convert between nodes and ranks for the setting `ranks_per_node`. A node consists of consecutive ranks of the job."""

from typing import Literal

from decentral.errors import ConfigError
from decentral.runtime.launch.launchers.detection import LaunchedRank

RanksPerNode = int | Literal["host"]


def count_ranks_per_node(setting: RanksPerNode, launched: LaunchedRank | None) -> int:
    """Return the number of ranks in a node: the setting itself, or for "host" the number of ranks on this host.

    Raises:
        ConfigError: the setting is invalid, or the launcher does not tell how many ranks this host has.
    """
    if setting != "host":
        if not isinstance(setting, int) or isinstance(setting, bool) or setting < 1:
            raise ConfigError(f'found ranks_per_node={setting!r}; required: a positive integer, or "host"')
        return setting
    if launched is None:
        return 1
    if launched.local_size is None:
        raise ConfigError(
            f'found ranks_per_node="host", but {launched.launcher} does not report the number of ranks on this host; '
            "set LOCAL_WORLD_SIZE, or pass the number itself"
        )
    return launched.local_size


def check_rank_count(launched: LaunchedRank, nodes: int, ranks_per_node: int) -> None:
    """Raise ConfigError unless the launcher has started exactly `nodes * ranks_per_node` ranks."""
    if launched.size == nodes * ranks_per_node:
        return
    rule = "one rank is one node" if ranks_per_node == 1 else f"a node has {ranks_per_node} ranks"
    fitting_nodes, spare_ranks = divmod(launched.size, ranks_per_node)
    alternative = "" if spare_ranks else f" or set -s nodes={fitting_nodes}"
    raise ConfigError(
        f"{launched.launcher} started {launched.size} ranks for nodes: {nodes}; {rule}, so start "
        f"{nodes * ranks_per_node} ranks{alternative}{suggest_simulator(launched.size, nodes)}"
    )


def suggest_simulator(ranks: int, nodes: int) -> str:
    """Return the end of a message that names the simulator, if there are more nodes than ranks; else nothing."""
    commands = "`decentral simulate` or `decentral speedup --simulated`"
    return f"; to run all {nodes} nodes in one process, use {commands}" if nodes > ranks else ""


def name_rank(rank: int, ranks_per_node: int) -> str:
    """Return what messages call a rank of the job: `node 3`, or `rank 1 of node 3`."""
    node, index = divmod(rank, ranks_per_node)
    return f"node {node}" if ranks_per_node == 1 else f"rank {index} of node {node}"


def list_ranks(nodes: list[int], ranks_per_node: int) -> list[int]:
    """Return the numbers, in the job, of all ranks of the given nodes."""
    return [node * ranks_per_node + index for node in nodes for index in range(ranks_per_node)]
