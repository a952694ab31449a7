"""Connect two ranks by gloo."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

from torch.distributed import HashStore, ProcessGroupGloo

from decentral.patches.gloo_groups import build_gloo_options


def connect_pair() -> list[Any]:
    """Return both ends of a gloo group."""
    store = HashStore()

    def connect(rank: int) -> Any:
        options = build_gloo_options(ProcessGroupGloo.create_device(hostname="127.0.0.1"), 30.0)
        return ProcessGroupGloo(store, rank, 2, options)

    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(connect, range(2)))
