"""With a matrix of rates, messages take what their link and both lines allow, and no more of them than that."""

import json
from itertools import permutations
from random import Random

import pytest

from decentral import config, simulate
from decentral.cli.link_matrices import describe_network
from decentral.errors import ConfigError
from decentral.experiment.api.settings import load
from decentral.experiment.preparation.simulator_setup import build_virtual_time
from decentral.runtime.simulator.lines import SimulatedLine

SMALL = {"nodes": 2, "rounds": 2, "data": "quadratics", "model": "linear", "algorithm": "dsgd", "topology": "ring"}


def build_time(nodes, **clock):
    return build_virtual_time(config.Clock(**{"latency_s": 0, "rate_bit_s": None} | clock), nodes)


def send(time, *edges):
    """Return when a message of 1,000 bytes arrives over each edge, all sent at time 0."""
    return [time.transfer(*edge, 1000, 0.0).arrivals_s[0] for edge in edges]


def test_each_direction_has_its_cell_and_empty_ones_the_clocks_value():
    rates, latencies = [[None, 8e3, None], [4e3, None, None], [None] * 3], [[None, "1s", None], *[[None] * 3] * 2]
    links = [{"between": [1, 2], "latency_s": 7}]
    time = build_time(3, rates=rates, latencies=latencies, rate_bit_s=1e3, latency_s=0.5, links=links)
    assert send(time, (0, 1), (1, 0), (0, 2), (2, 1)) == [2, 3, 8.5, 15]


@pytest.mark.parametrize("rates", [[80, 8e3, 8e3], [[8e3, 80, 80], [80, 8e3, None], [80, None, 8e3]]])
def test_a_slow_line_or_link_does_not_hold_up_the_other_ends_fast_links(rates):
    slow_out, slow_in, *fast = send(build_time(3, rates=rates), (1, 0), (0, 1), (1, 2), (2, 1))
    assert (slow_out, slow_in, fast) == (100, 100, [2, 1])


def test_a_nodes_links_share_its_line_in_each_direction():
    time = build_time(3, rates=[80, None, None])
    assert send(time, (0, 1), (0, 2), (1, 0), (2, 0)) == [100, 200, 100, 200]
    assert time.free_s(2, 0) == 200, "a sender is held back by its receiver"
    assert time.all_reduce_s([0, 1, 2], 3000) == 400
    assert time.all_reduce_s([1, 2], 3000) == 0


def test_lines_are_full_when_all_send_to_all():
    assert max(send(build_time(8, rates=[8e3] * 8), *[*permutations(range(8), 2)] * 10)) == pytest.approx(70, rel=0.1)


def test_an_exchange_of_all_with_all_takes_only_the_time_of_its_bytes():
    """If all began with the same receiver, lines would stand idle, and methods such as SparseLoCo lose time."""
    clock = {"rates": [8e3] * 6, "latency_s": 0, "gradient_s": 0.001}
    last = simulate(SMALL | {"nodes": 6, "rounds": 1, "topology": "complete", "clock": clock}).evaluations[-1]
    assert last.seconds == pytest.approx(0.001 + last.bytes_sent[0] / 1000)


def test_a_line_gives_each_byte_its_first_free_second():
    line, taken, random = SimulatedLine(1.0), set(), Random(0)
    for _ in range(200):
        at, nbytes = random.randrange(1000), random.randrange(1, 8)
        seconds = [second for second in range(at, 3000) if second not in taken][:nbytes]
        taken.update(seconds)
        assert line.carry(nbytes, at) == seconds[-1] + 1


def test_explain_has_the_values_that_are_used():
    experiment = load(SMALL, clock={"rates": ["8kbit", None], "latency_s": 1}).experiment
    assert json.loads(json.dumps(describe_network(experiment, 500))) == {
        "rates_bit_s": [[8e3, 1e9], [1e9, None]],
        "latencies_s": [[None, 1], [1, None]],
        "model_of_16_bits_s": {"least": 2, "most": 2},
    }


@pytest.mark.long
def test_a_run_resumes_only_with_the_same_values(tmp_path):
    file, run = tmp_path / "rates.csv", tmp_path / "run"
    experiment = SMALL | {"clock": {"rates": str(file)}, "checkpoint": {"every": 2}}
    file.write_text(",1mbit\n1mbit,\n")
    simulate(experiment, out=run)
    file.write_text("kbit;a;b\na;;1000\nb;;\n")
    simulate(experiment, resume=run, rounds=4)
    file.write_text(",2mbit\n1mbit,\n")
    with pytest.raises(ConfigError, match=r"the rates in .* have changed since the checkpoint; restore them"):
        simulate(experiment, resume=run, rounds=6)
