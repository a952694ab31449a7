"""Graphs of NetworkX's generators with many kinds of labels and data, and the ways in which NetworkX saves a graph."""

import json
import random
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from string import ascii_lowercase
from typing import Any

import networkx as nx
import numpy as np
import scipy.io
import scipy.sparse

GENERATORS: dict[str, Callable[[int, int], nx.Graph]] = {
    "path": lambda n, seed: nx.path_graph(n),
    "cycle": lambda n, seed: nx.cycle_graph(n),
    "star": lambda n, seed: nx.star_graph(n),
    "complete": lambda n, seed: nx.complete_graph(n),
    "barbell": lambda n, seed: nx.barbell_graph(3, n - 2),
    "tree": lambda n, seed: nx.barabasi_albert_graph(n, 1, seed),
    "sparse": lambda n, seed: nx.gnp_random_graph(n + 2, 0.3, seed),
    "empty": lambda n, seed: nx.empty_graph(n),
    "geometric": lambda n, seed: nx.random_geometric_graph(n, 0.8, seed=seed),
    "blocks": lambda n, seed: nx.planted_partition_graph(2, n, 0.9, 0.5, seed),
    "grid": lambda n, seed: nx.grid_2d_graph(1 + seed % 3, n),
    "hypercube": lambda n, seed: nx.hypercube_graph(1 + n % 4),
    "hexagons": lambda n, seed: nx.hexagonal_lattice_graph(1, 1 + n % 2),
    "line graph": lambda n, seed: nx.line_graph(nx.grid_2d_graph(2, n)),
    "quotient": lambda n, seed: nx.quotient_graph(nx.cycle_graph(2 * n), [{i, i + n} for i in range(n)]),
    "florentine": lambda n, seed: nx.florentine_families_graph(),
    "davis": lambda n, seed: nx.davis_southern_women_graph(),
    "karate": lambda n, seed: nx.karate_club_graph(),
    "directed cycle": lambda n, seed: nx.cycle_graph(n, nx.DiGraph),
    "directed random": lambda n, seed: nx.gnp_random_graph(n, 0.7, seed, directed=True),
    "directed grid": lambda n, seed: nx.navigable_small_world_graph(2 + n % 2, seed=seed),
    "two out": lambda n, seed: nx.random_k_out_graph(n + 1, 2, 5.0, self_loops=False, seed=seed),
    "margulis": lambda n, seed: nx.margulis_gabber_galil_graph(2 + n % 2),
    "configuration": lambda n, seed: nx.configuration_model([4] * n, seed=seed),
}

LABELS: dict[str, Callable[[int], Any]] = {
    "from 1": lambda i: i + 1,
    "descending": lambda i: 40 - i,
    "negative": lambda i: i - 2,
    "letters": lambda i: ascii_lowercase[(i + 8) % 26] * (1 + i // 26),  # i and j also name columns
    "spaces": lambda i: f"New Town{i}",
    "spaces and numbers": lambda i: f"host {i}",
    "commas": lambda i: f"Town{i},+Land",
    "commas and spaces": lambda i: f"Town{i}, Land",
    "one comma": lambda i: f"n{i}" if i != 1 else "Paris,TX",
    "hashes": lambda i: f"gpu#{i}",
    "accents": lambda i: f"Zürich_{i}",
    "tuples of names": lambda i: ("rack a", i),
    "a word among numbers": lambda i: i or "hub",
}


def _draw_data(kind: str, draws: random.Random) -> dict[str, Any]:
    if kind == "whole weights":
        return {"weight": draws.randint(1, 4)}
    if kind == "weights of NumPy":
        return {"weight": np.float64(draws.randint(1, 999) / 1000)}
    return {"weight": draws.random(), "kind": "fiber, leased", "hops": 2}


def draw_graphs(seed: int, variants: int) -> Iterator[tuple[str, nx.Graph]]:
    """Yield each generator's graph as it is, and in some variants with other labels, order and data."""
    draws = random.Random(seed)
    labels = list(LABELS) * (1 + variants * len(GENERATORS) // len(LABELS))
    for name, generate in GENERATORS.items():
        size = draws.randint(2, 6)
        plain = generate(size, draws.randrange(1000))
        yield f"{name} {size}", plain
        for _ in range(variants):
            label, data = labels.pop(), draws.choice(["", "", "whole weights", "weights of NumPy", "several"])
            names = {node: LABELS[label](number) for number, node in enumerate(plain)}
            order = draws.sample(list(plain), len(plain)) if draws.random() < 0.5 else list(plain)
            graph = nx.empty_graph([names[node] for node in order], type(plain))
            graph.add_edges_from(
                (names[i], names[j], _draw_data(data, draws) if data else {}) for i, j in plain.edges()
            )
            yield f"{name} {size}, {label}, {data}", graph


def _write_json(graph: nx.Graph, path: Path, key: str) -> None:
    document = nx.node_link_data(graph)
    document[key] = document.pop("edges" if "edges" in document else "links")
    path.write_text(json.dumps(document))


def _to_sparse(graph: nx.Graph) -> Any:
    return scipy.sparse.csr_matrix(nx.to_numpy_array(graph))


SEPARATORS = {"txt": " ", "csv": ",", "tsv": "\t"}

WRITERS: dict[str, Callable[[nx.Graph, Path], object]] = {
    **{f"data.{suffix}": partial(nx.write_edgelist, delimiter=sign) for suffix, sign in SEPARATORS.items()},
    **{f"bare.{suffix}": partial(nx.write_edgelist, delimiter=sign, data=False) for suffix, sign in SEPARATORS.items()},
    **{
        f"weighted.{suffix}": partial(nx.write_weighted_edgelist, delimiter=sign) for suffix, sign in SEPARATORS.items()
    },
    **{f"{suffix}.adjlist": partial(nx.write_adjlist, delimiter=sign) for suffix, sign in SEPARATORS.items()},
    "neighbors.txt": nx.write_adjlist,
    "multiline.adjlist": nx.write_multiline_adjlist,
    "a.gml": partial(nx.write_gml, stringizer=str),
    "a.graphml": nx.write_graphml,
    "a.gexf": nx.write_gexf,
    "a.net": nx.write_pajek,
    "edges.json": partial(_write_json, key="edges"),
    "links.json": partial(_write_json, key="links"),
    "matrix.npy": lambda graph, path: np.save(path, nx.to_numpy_array(graph)),
    "matrix.txt": lambda graph, path: np.savetxt(path, nx.to_numpy_array(graph)),
    "matrix.csv": lambda graph, path: np.savetxt(path, nx.to_numpy_array(graph), "%.17g", ","),
    "matrix.npz": lambda graph, path: scipy.sparse.save_npz(path, _to_sparse(graph)),
    "matrix.mtx": lambda graph, path: scipy.io.mmwrite(path, _to_sparse(graph)),
    "matrix.mat": lambda graph, path: scipy.io.savemat(path, {"A": _to_sparse(graph)}),
}
"""By the name of the file. NetworkX needs further packages for Graphviz and for tables with a header."""
