"""Predicts the steps of a pass of free-running streams, and their memory, for a model of any size."""

from dataclasses import dataclass

from decentral.algorithms.gossip.gossip import Gossip
from decentral.algorithms.mixers.streams.adaptation import LEAST_PASS, MOST_IN_FLIGHT, MOST_PASS, WIDTHS
from decentral.algorithms.mixers.streams.costs import compute_pass_s, count_room
from decentral.algorithms.mixers.streams.device_copies import BUFFER_SHARE
from decentral.algorithms.mixers.streams.free_running import Streams
from decentral.algorithms.mixers.streams.groups import Stream
from decentral.compression.block_levels import LEVELS
from decentral.experiment.prediction.step_time import Link
from decentral.experiment.setup.preparation import PreparedRun


@dataclass(frozen=True)
class PassPrediction:
    """The passes and the memory of the node that is worst off.

    Attributes:
        bits: the fewest of its streams.
        limit: `link`, `latency`, `processor`, or `steps` if the method allows no shorter passes.
        main_memory_bytes: of the streams' state, snapshots and changes.
        gpu_bytes: of their buffer, if the model is on a GPU.
    """

    bits: int
    pass_steps: float
    limit: str
    main_memory_bytes: int
    gpu_bytes: int


def predict_pass(prepared: PreparedRun, parameters: int, step_s: float, link: Link | None) -> PassPrediction | None:
    """Return the prediction for a method with free-running streams, or None; each node has one idle core.

    Args:
        link: of each host; None if links are no limit.
    """
    mixer = prepared.algorithm.parts[1] if isinstance(prepared.algorithm, Gossip) else None
    if not isinstance(mixer, Streams):
        return None
    of_nodes = (_predict_node(mixer, node, parameters, step_s, link) for node in prepared.busiest_nodes)
    return max(of_nodes, key=lambda prediction: prediction.pass_steps)


def _predict_node(mixer: Streams, node: int, parameters: int, step_s: float, link: Link | None) -> PassPrediction:
    streams = [stream for stream in mixer.streams if node in stream.members]
    for chosen in reversed(WIDTHS):  # as the streams that adapt choose them
        widths = {stream: chosen if stream.adapts else stream.bits for stream in streams}
        steps = _count_steps(mixer, widths, parameters, step_s, link)
        if steps["link"] <= max(MOST_PASS, *(steps[limit] for limit in ("processor", "latency", "steps"))):
            break
    limit = max(steps, key=steps.__getitem__)
    memory_bytes = round(4 * parameters * mixer.count_host_vectors(node, parameters))
    return PassPrediction(min(widths.values()), steps[limit], limit, memory_bytes, round(4 * parameters * BUFFER_SHARE))


def _count_steps(
    mixer: Streams, widths: dict[Stream, int], parameters: int, step_s: float, link: Link | None
) -> dict[str, float]:
    """Return the steps of a pass in all streams of a node, by the only thing that limits it."""
    fragments = mixer.count_fragments(parameters)
    window = mixer.window or (MOST_IN_FLIGHT if mixer.adapts else mixer.choose_window(fragments))
    sent_bytes = round_trips = processor_s = 0.0
    for stream, bits in widths.items():
        members = len(stream.members)
        sent_bytes += 2 * (members - 1) / members * LEVELS[bits].count_bytes(parameters)
        round_trips = max(round_trips, fragments / members / window, 1)
        processor_s += compute_pass_s(parameters, fragments, members, bits)
    least_steps = len(widths) * fragments / count_room(fragments, parameters)
    return {
        "steps": max(least_steps, LEAST_PASS if mixer.adapts else 1.0),
        "link": 8 * sent_bytes / link.rate_bit_s / step_s if link and link.rate_bit_s else 0.0,
        "latency": round_trips * 2 * link.latency_s / step_s if link else 0.0,
        "processor": processor_s / step_s,
    }
