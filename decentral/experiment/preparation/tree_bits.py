"""Chooses the bits of `tree-allreduce` with `bits: auto` for the simulator, from the experiment's clock."""

from dataclasses import replace

from decentral.algorithms.centralized.tree_allreduce import TreeAllReduce
from decentral.compression.trees import bit_choice
from decentral.compression.trees.bit_choice import AUTO, CANDIDATES, FIRST_BITS, Message, TreeLinks
from decentral.compression.trees.matrix import Matrix
from decentral.config import Experiment
from decentral.experiment.preparation.simulator_setup import build_virtual_time
from decentral.interface.peer import Layout
from decentral.runtime.simulator.buckets import BACKWARD_SHARE


def choose_simulated_bits(method: TreeAllReduce, experiment: Experiment, layout: Layout) -> TreeAllReduce:
    """Return the method with the choice of `auto`, if it has that. Without a clock, the network costs nothing."""
    if method.bits != AUTO:
        return method
    if experiment.clock is None or experiment.nodes == 1:
        return replace(method, simulated_choice=(max(CANDIDATES), 0.0))
    time = build_virtual_time(experiment.clock, experiment.nodes, folder=experiment.folder)
    packing = method.get_routes(experiment.nodes).packing
    matrices = [Matrix.of_shape(block.shape) for block in layout]
    sizes = {bits: bit_choice.count_message_bytes(matrices, bits) for bits in CANDIDATES}
    latency_s = time.tree_sum_s(packing, len(packing.weights))
    byte_s = max(time.tree_sum_s(packing, sizes[FIRST_BITS]) - latency_s, 0.0) / sizes[FIRST_BITS]
    links = TreeLinks(latency_s, byte_s, overlap=time.buckets)
    gradient_s = max(*time.gradient_s, 1e-9)
    leads_s = [gradient_s * BACKWARD_SHARE * later / time.buckets for later in reversed(range(time.buckets))]
    compute_s = method.every * gradient_s
    steps_s = {}
    for bits, nbytes in sizes.items():
        messages = [Message(lead_s, nbytes / time.buckets) for lead_s in leads_s]
        steps_s[bits] = compute_s + bit_choice.predict_delay_s(messages, links, bit_choice.count_exchanges(bits))
    model_s = 4 * sum(matrix.size for matrix in matrices) * links.compute_uplink_byte_s(packing)
    return replace(method, simulated_choice=(bit_choice.choose_bits(steps_s), model_s / compute_s))
