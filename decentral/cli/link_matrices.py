"""The part of `decentral explain` that shows the clock's matrices as they were read."""

from itertools import permutations
from math import inf
from typing import TYPE_CHECKING, Any

from decentral.experiment.report.console import print_table, stdout

if TYPE_CHECKING:
    from decentral.config import Experiment

LARGEST_TABLE = 12  # nodes


def describe_network(experiment: "Experiment", parameters: int) -> dict[str, Any] | None:
    """Return the links of a clock with matrices or a graph, as a document; a rate of null is no limit, 0 no link."""
    from decentral.experiment.preparation.simulator_setup import build_virtual_time

    clock = experiment.clock
    nodes = range(experiment.nodes)
    if clock is None or len(nodes) == 1:
        return None
    time = build_virtual_time(clock, len(nodes), folder=experiment.folder)
    if time.graph is None and (clock.rates, clock.latencies, clock.preset) == (None, None, None):
        return None
    table = time.tabulate_links()
    model_s = [time.compute_message_s(i, j, 2 * parameters) for i, j in permutations(nodes, 2)]
    return {
        "rates_bit_s": [[None if rate == inf else rate for rate in row] for row in table.rates],
        "latencies_s": [
            [None if i == j or not table.rates[i][j] else table.latencies[i][j] for j in nodes] for i in nodes
        ],
        "model_of_16_bits_s": {"least": min(model_s), "most": max(model_s)},
    }


def print_network(network: dict[str, Any]) -> None:
    """Print what `describe_network` returned."""
    nodes = len(network["rates_bit_s"])
    for key, title, scale in (
        (
            "rates_bit_s",
            "Mbit/s from row to column; the diagonal is the node's uplink; - is unlimited, 0 is no link",
            1e-6,
        ),
        ("latencies_s", "ms from row to column", 1e3),
    ):
        if nodes <= LARGEST_TABLE:
            cells = [["-" if value is None else f"{value * scale:g}" for value in row] for row in network[key]]
            stdout().print(f"\n{title}:")
            print_table(("", *map(str, range(nodes))), [(str(node), *row) for node, row in enumerate(cells)])
    times = network["model_of_16_bits_s"]
    stdout().print(f"a 16-bit model takes {times['least']:.3g} to {times['most']:.3g} s from one node to another")
