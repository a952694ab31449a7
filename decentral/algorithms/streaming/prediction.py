"""Predicts for `decentral explain` how many steps a pass of asynchronous streams takes, and how much memory.

In an exchange, a stream averages one fragment. A pass is one exchange of every fragment of the model.
"""

from decentral.algorithms.streaming.adaptation import LEAST_PASS, MOST_IN_FLIGHT, WIDTHS, count_allowed_steps
from decentral.algorithms.streaming.costs import compute_pass_s, count_room
from decentral.algorithms.streaming.device_copies import BUFFER_SHARE
from decentral.algorithms.streaming.groups import Stream
from decentral.algorithms.streaming.shadow import OFFSET_BITS
from decentral.algorithms.streaming.stream_options import StreamMixer
from decentral.compression.stream_codes import CODES
from decentral.interface.processor import PassConditions, PassPrediction


def count_host_vectors(mixer: StreamMixer, node: int, size: int, window: int) -> float:
    """Return the CPU memory that a node's streams take, as a multiple of a float32 model of `size` numbers.

    It is the sum of four parts:

    - The shadow's base is a whole model. Unless `outer_lr` is 1, the outer momentum's velocity is another.
    - A stream that sends differences keeps its reference, the last mean of each fragment, which is a whole model too.
    - With an outer step, the shadow keeps offsets from its base, in `OFFSET_BITS` bits for each number.
    - Snapshots and changes are held for the fragments of one step (`count_room`) and for those in flight.

    Args:
        window: exchanges that an owner has in flight.
    """
    streams = mixer.find_streams(node).values()
    references = sum(stream.has_reference for stream in streams)
    offsets = CODES[OFFSET_BITS].count_bytes(size) / (4 * size) if mixer.has_outer_step else 0.0
    fragments = mixer.count_fragments(size)
    in_flight = window * sum(len(stream.members) - 1 for stream in streams)
    snapshots_and_changes = min((count_room(fragments, size) + in_flight) / fragments, 1.0)
    base_and_velocity = 1 if mixer.outer_lr == 1 else 2
    return base_and_velocity + references + offsets + snapshots_and_changes


def predict_pass(
    mixer: StreamMixer, node: int, conditions: PassConditions, window: int, *, fixes_window: bool
) -> PassPrediction:
    """Predict the bits, the steps of a pass, their limit, and the memory of a node that has one idle core.

    Args:
        window: exchanges that an owner has in flight; streams that adapt raise it, unless the user `fixes_window`.
    """
    streams = mixer.find_streams(node).values()
    widest_window = MOST_IN_FLIGHT if mixer.adapts and not fixes_window else window
    for chosen in reversed(WIDTHS):  # streams that adapt take the most bits that their link allows
        widths = {stream: chosen if stream.adapts else stream.bits for stream in streams}
        steps = _count_steps(mixer, widths, widest_window, conditions)
        if steps["link"] <= max(count_allowed_steps(steps["steps"]), steps["processor"], steps["latency"]):
            break
    limit = max(steps, key=steps.__getitem__)
    model_bytes = 4 * conditions.parameters
    host_bytes = round(model_bytes * count_host_vectors(mixer, node, conditions.parameters, window))
    return PassPrediction(min(widths.values()), steps[limit], limit, host_bytes, round(model_bytes * BUFFER_SHARE))


def _count_steps(
    mixer: StreamMixer, widths: dict[Stream, int], window: int, conditions: PassConditions
) -> dict[str, float]:
    """Return the steps of a pass in all streams of a node, for each limit as if it were the only one.

    The limit "steps" is the method's own: it exchanges only so many fragments between two steps.

    Args:
        widths: the bits of a number in each of the node's streams.
    """
    parameters, step_s, rate_bit_s, latency_s = conditions
    fragments = mixer.count_fragments(parameters)
    sent_bytes = 0.0
    round_trips = 0.0
    processor_s = 0.0
    for stream, bits in widths.items():
        members = len(stream.members)
        sent_bytes += 2 * (members - 1) / members * CODES[bits].count_bytes(parameters)
        round_trips = max(round_trips, fragments / members / window, 1)
        processor_s += compute_pass_s(parameters, fragments, members, bits)
    least_steps = len(widths) * fragments / count_room(fragments, parameters)
    return {
        "steps": max(least_steps, LEAST_PASS if mixer.adapts else 1.0),
        "link": 8 * sent_bytes / rate_bit_s / step_s,
        "latency": round_trips * 2 * latency_s / step_s,
        "processor": processor_s / step_s,
    }
