"""Builds a rank's pacer for an emulated network. On a graph, the ranks' pacers share a temporary file."""

import os
from pathlib import Path
from secrets import token_hex
from tempfile import gettempdir
from weakref import finalize

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.config.networks import LinkTable
from decentral.runtime.emulation.graph_pacer import GraphPacer
from decentral.runtime.emulation.paced_links import Pacer
from decentral.runtime.transport.store.operations import decide


def build_pacer(rank: int, table: LinkTable, store: Store, ranks: int) -> Pacer:
    """Return a rank's pacer; all `ranks` that start the job call this.

    The shared file loses its name once they all have opened it. A rank that comes later has a file of its own, so its
    messages are routed and paced, but do not queue behind those of other ranks.
    """
    if not table.is_graph:
        return Pacer(rank, table)
    path = Path(decide(store, "pacer/file", f"{gettempdir()}/decentral-links-{token_hex(8)}"))
    file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    if store.add("pacer/opened", 1) >= ranks:
        path.unlink(missing_ok=True)
    pacer = GraphPacer(rank, table, file)
    finalize(pacer, os.close, file)
    finalize(pacer, path.unlink, missing_ok=True)  # if the job fails before, or a replicated store counts late
    return pacer
