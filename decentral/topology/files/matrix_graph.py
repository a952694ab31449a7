"""Graphs of adjacency matrices: row i lists the nodes that i sends to."""

from typing import Any

import networkx as nx
import numpy as np
from scipy.sparse import coo_array, csr_array, triu

from decentral.topology.files.file_graph import FileGraph, Reading
from decentral.topology.stochastic_matrices import TOLERANCE


def build_matrix_graph(entries: Any, reading: Reading) -> FileGraph:
    """Build the graph of an `(n, n)` array or sparse matrix.

    It is undirected if the matrix is symmetric. Entries are weights, unless all of them are 0 or 1.

    Raises:
        ValueError: the matrix is not square, too large, or has an entry that is not finite.
    """
    if entries.dtype.kind not in "biuf":
        raise ValueError(f"it holds {entries.dtype}")
    if len(entries.shape) != 2 or entries.shape[0] != entries.shape[1] or not entries.shape[0]:
        raise ValueError(f"its shape is {entries.shape}")
    size = entries.shape[0]
    reading.check_size(size, 0)
    matrix = csr_array(entries.astype(np.float64))
    matrix.sum_duplicates()
    listed: Any = coo_array(matrix)
    if (infinite := ~np.isfinite(listed.data)).any():
        at = int(np.flatnonzero(infinite)[0])
        raise ValueError(f"entry [{listed.row[at]}, {listed.col[at]}] is {listed.data[at]}")
    difference = float(np.abs((matrix - matrix.T).data).max(initial=0))
    undirected = difference <= TOLERANCE
    kept: Any = coo_array(triu(matrix)) if undirected else listed
    used = kept.data != 0
    rows, columns, values = kept.row[used], kept.col[used], kept.data[used]
    reading.check_size(size, len(rows))
    order = np.lexsort((columns, rows))
    rows, columns, values = rows[order], columns[order], values[order]
    graph = nx.empty_graph(size, create_using=nx.Graph if undirected else nx.DiGraph)
    pairs = zip(rows.tolist(), columns.tolist(), strict=True)
    if (values == 1).all():
        graph.add_edges_from(pairs)
    else:
        graph.add_weighted_edges_from((i, j, weight) for (i, j), weight in zip(pairs, values.tolist(), strict=True))
    note = f", since entries [i, j] and [j, i] differ by up to {difference:.2g}: row i lists the nodes that i sends to"
    return FileGraph(graph, "" if undirected else note)
