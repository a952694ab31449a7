"""The time in which one core encodes and decodes a large gradient for the tree all-reduce, in copies of that gradient.

OMP_NUM_THREADS=1 python -m launch.benchmarks.tree_codec
"""

import argparse
from statistics import median
from time import thread_time

import torch

from decentral.compression.trees.block_codes import TREE_CODES, has_error_feedback
from decentral.compression.trees.matrix import Matrix
from decentral.compression.trees.memory import TreeMemory
from decentral.compression.trees.routes import BucketRoutes
from decentral.primitives.hops import decode_pieces_, encode_pieces_
from decentral.primitives.norms import measure_norms_
from decentral.primitives.pieces import Operands, PieceTable
from decentral.primitives.warm_up import load_tree_loops
from decentral.topology.trees.routes import Routes

CPU = torch.device("cpu")


def time_codec(matrix: Matrix, bits: int, repetitions: int) -> dict[str, float]:
    """Return the median processor seconds of a copy and of each part of a leaf's work, which take turns."""
    routes = BucketRoutes([matrix], Routes.of_complete_graph(1).packing, 0, bits)
    pieces = [piece for hop in routes.hops for chunk in hop.sums for piece in routes.list_pieces(chunk)]
    table = PieceTable(routes.slots, pieces, TREE_CODES[bits], 1, CPU)
    source = torch.randn(matrix.size)
    norms = torch.zeros(routes.norm_bytes, dtype=torch.uint8)
    messages = torch.zeros(routes.sizes[1], dtype=torch.uint8)
    errors = torch.zeros(matrix.size * has_error_feedback(bits))
    gradient = torch.zeros_like(source)
    operands = Operands(norms, messages, errors, TreeMemory().nonfinite, 1)
    parts = {
        "copy": lambda: gradient.copy_(source),
        "norms": lambda: measure_norms_(gradient, norms, table),
        "encode": lambda: encode_pieces_(gradient, operands, table, 0, len(pieces)),
        "decode": lambda: decode_pieces_(gradient, operands, table),
    }
    times_s: dict[str, list[float]] = {name: [] for name in parts}
    for _ in range(repetitions):
        for name, run in parts.items():
            began_s = thread_time()
            run()
            times_s[name].append(thread_time() - began_s)
    return {name: median(seconds) for name, seconds in times_s.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--shape", type=int, nargs=2, default=(50257, 768), help="default: GPT-2's embedding")
    parser.add_argument("--repetitions", type=int, default=9)
    given = parser.parse_args()
    torch.set_num_threads(1)
    load_tree_loops()
    matrix = Matrix(*given.shape)
    print("bits | copy, ns per element | encoding with norms, scaling and rotation, copies | decoding, copies")
    for bits in (8, 4, 2, 1):
        times_s = time_codec(matrix, bits, given.repetitions)
        copy_s = times_s["copy"]
        sending = (times_s["norms"] + times_s["encode"]) / copy_s
        print(f"{bits} | {1e9 * copy_s / matrix.size:.2f} | {sending:.1f} | {times_s['decode'] / copy_s:.1f}")


if __name__ == "__main__":
    main()
