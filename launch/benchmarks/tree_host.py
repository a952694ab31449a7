"""The processor time that the tree all-reduce takes from the host of a GPU, by the number of nodes.

    python -m launch.benchmarks.tree_host

One rank runs the path for NCCL on the complete graph, in 4 bits. Its process group does nothing, and the codec's three
primitives are left out. A step has 10^9 parameters, in buckets of six matrices of 1024 x 1024 and their biases.
"""

from argparse import ArgumentParser
from contextlib import ExitStack
from time import thread_time
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch.testing._internal.distributed.fake_pg import FakeStore

from decentral.compression.trees.matrix import Matrix
from decentral.compression.trees.memory import TreeMemory
from decentral.runtime.trees.average import TreeAverage
from decentral.runtime.trees.group_lanes import BatchLanes
from decentral.runtime.trees.place import TreeRank
from decentral.topology.trees.routes import Routes

CPU = torch.device("cpu")
BUCKETS = 159
STEPS = 5
DEVICE_WORK = (
    "decentral.compression.trees.bucket.encode_pieces_",
    "decentral.compression.trees.bucket.decode_pieces_",
    "decentral.compression.trees.bucket_average.measure_norms_",
    # torch's fake group would copy each rank's part. The method has another name in older versions.
    "torch.distributed.ProcessGroup.all_to_all_single",
    "torch.distributed.ProcessGroup.alltoall_base",
)


def time_steps(nodes: int, ranks_per_node: int, width: int) -> list[float]:
    """Return the processor seconds of each step."""
    dist.init_process_group("fake", rank=1, world_size=nodes * ranks_per_node, store=FakeStore())
    place = TreeRank(Routes.of_complete_graph(nodes).packing, 1, ranks_per_node)
    average = TreeAverage(place, 4, BatchLanes(dist.group.WORLD, CPU))
    matrices = 6 * (Matrix(width, width), Matrix(width, 1))
    parameters = [torch.empty(matrix, device="meta") for matrix in matrices]
    gradient = torch.ones(sum(matrix.size for matrix in matrices))
    memory = TreeMemory()
    times_s = []
    for _ in range(STEPS):
        began_s = thread_time()
        for index in range(BUCKETS):
            average.average(gradient, index, parameters, matrices, memory)
        times_s.append(thread_time() - began_s)
    dist.destroy_process_group()
    return times_s


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", nargs="+", type=int, default=[8, 64, 256, 1000])
    parser.add_argument("--ranks-per-node", type=int, default=1)
    parser.add_argument("--width", type=int, default=1024, help="16 also leaves out the copies and sums of a GPU")
    options = parser.parse_args()
    with ExitStack() as stack:
        for name in DEVICE_WORK:
            stack.enter_context(patch(name, lambda *_: None, create=name.startswith("torch")))
        for nodes in options.nodes:
            first_s, *later_s = time_steps(nodes, options.ranks_per_node, options.width)
            print(f"{nodes} nodes: {first_s:.3f} s in the first step, {min(later_s):.3f} s in later ones", flush=True)


if __name__ == "__main__":
    main()
