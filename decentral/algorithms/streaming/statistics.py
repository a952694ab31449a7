"""What `decentral.stats` shows of asynchronous streams."""

from math import inf

from decentral.algorithms.streaming.adaptation import LEAST_PASS, Adaptation
from decentral.algorithms.streaming.pass_watch import LIMITS
from decentral.algorithms.streaming.streaming_node import StreamingNode


def read_pass_statistics(node: StreamingNode) -> dict[str, int | float]:
    """Return `pass_steps`, and a key `limited_by_...` for each possible limit, which is 1 if that limit applies."""
    state = node.state
    pace = node.state.pace
    latency_s = 0.0
    for stream in list(state.streams.values()):
        window = stream.adaptation.window if stream.adaptation else node.window
        round_trips = max(len(stream.queue) / window, 1)
        latency_s = max(latency_s, pace.find_round_trip_s(stream.present) * round_trips)
    latency_steps = latency_s / pace.own_step_s if 0 < pace.own_step_s < inf else 0.0
    limit = state.pass_watch.find_limit(max(node.least_pass_steps, LEAST_PASS), latency_steps)
    flags = {f"limited_by_{name}": int(name == limit) for name in LIMITS}
    return {"pass_steps": state.pass_watch.pass_steps, **flags}


def read_choices(node: StreamingNode) -> dict[str, int | float]:
    """Return what the node has chosen under `bits: auto`, in the slowest of its streams."""
    state = node.state
    streams = list(state.streams.values())  # a copy, since another thread may open or close a pair
    owning = [(stream.adaptation, stream) for stream in streams if stream.adaptation and len(stream.present) > 1]
    chosen, stream = max(owning, key=lambda pair: pair[0].slowness / pair[0].bits, default=(None, None))
    chosen = chosen or Adaptation(node.window)
    return {
        "streams": len(owning),
        "bits": chosen.bits,
        "offer_bits": chosen.offer_bits,
        "fragment": chosen.bundle * node.parts[0].stop,
        "window": chosen.window // chosen.bundle,
        "pass_s": len(stream.queue) / chosen.exchanges_s if stream and chosen.exchanges_s else 0.0,
        "round_trip_s": state.pace.find_round_trip_s(stream.present) if stream else 0.0,
    }
