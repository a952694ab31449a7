"""Draw, write and open the tables of sites."""

import csv
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Barrier
from typing import Any

import numpy as np
import torch

from decentral.config import TableFile
from decentral.data.dataset import Data
from decentral.data.site_data import Sites
from decentral.errors import ConfigError

Rows = list[dict[str, Any]]


def draw_rows(site: int, count: int) -> Rows:
    """Site 2 lacks a class and a town, and has a town of its own."""
    rng = np.random.default_rng(site)
    towns, labels = (["north", "south"], ["ill", "well", "odd"]) if site < 2 else (["north", "west"], ["ill", "well"])
    return [
        {
            "patient_id": f"P{site}-{row}",
            "age": round(rng.normal(40 + 10 * site + 9 * (row % len(labels)), 5), 5),
            "town": towns[rng.integers(2)],
            "dose": round(1e6 + rng.normal(), 5),
            "label": labels[row % len(labels)],
        }
        for row in range(count)
    ]


def write_rows(path: Path, rows: Rows, delimiter: str = ",") -> None:
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, list(rows[0]), delimiter=delimiter)
        writer.writeheader()
        writer.writerows(rows)


def write_sites(folder: Path, sites: Sequence[Rows] = ()) -> None:
    for site, rows in enumerate(sites or draw_sites()):
        write_rows(folder / f"site-{site}.csv", rows)


def draw_sites() -> list[Rows]:
    return [draw_rows(site, count) for site, count in enumerate((60, 30, 20))]


def open_sites(folder: Path, **options: Any) -> Sites:
    return Sites(TableFile(**{"name": "site-{node}.csv"} | options), 3, folder, torch.float64, None)


def meet(sites: Sites) -> tuple[list[Any], str]:
    """Load each site in a thread; return the Data or the error of each, and all that was sent."""
    texts: dict[str, dict[int, str]] = defaultdict(dict)
    barrier = Barrier(sites.nodes, timeout=20)

    def load(node: int) -> Data | ConfigError:
        def gather(key: str, text: str) -> list[str]:
            texts[key][node] = text
            barrier.wait()
            return [texts[key][other] for other in range(sites.nodes)]

        try:
            return sites.load_own(node, gather)
        except ConfigError as error:
            return error

    with ThreadPoolExecutor(sites.nodes) as pool:
        return list(pool.map(load, range(sites.nodes))), " ".join(t for sent in texts.values() for t in sent.values())
