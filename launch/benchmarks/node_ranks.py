"""Hosts of the lab as nodes of one rank and of two: `python -m launch.benchmarks.node_ranks`, as root.

tests/hosts/test_nodes.py runs the same jobs at a small size. docs/results/cluster.md has the results.
"""

from pathlib import Path
from statistics import mean, median
from tempfile import TemporaryDirectory

import pytest
from transformers import pipeline

from tests.hosts.hosts import Hosts
from tests.hosts.node_jobs import LOOPS, STREAMING, fine_tune_and_resume, train_each_kind_of_node

SEEDS, STEPS = 4, 150
SHOWN = "loss", "sent", "bytes_sent", "state", "bits", "pass_steps"


def compare_kinds_of_nodes(nodes: int) -> None:
    """On a busy machine the processor limits the streams, and the bytes differ."""
    with TemporaryDirectory() as folder, Hosts(nodes, Path(folder), ["--rate", "2mbit"]) as hosts:
        found = train_each_kind_of_node(hosts, [(STREAMING, STEPS)] * SEEDS)
    for kind, figures in found.items():
        print(nodes, kind, {key: [float(f"{each:.4g}") for each in figures[key]] for key in SHOWN})
    alone = found.pop("alone")
    for divided in found.values():
        # `sent` is what the host's line carried. `bytes_sent` leaves out the headers of TCP and the heartbeats, of
        # which two ranks have more than one, so less of a full line is left for it.
        for key, share in (("loss", 0.0), ("sent", 0.05), ("bytes_sent", 0.1)):
            spread = max(max(runs) - min(runs) for runs in (alone[key], divided[key]))
            assert mean(divided[key]) == pytest.approx(mean(alone[key]), abs=spread, rel=share), key
        assert median(divided["state"]) == pytest.approx(median(alone["state"]) / 2, rel=0.01)


def fine_tune_distilgpt2(loop: str) -> None:
    with TemporaryDirectory() as folder, Hosts(2, Path(folder), ["--rate", "1gbit"]) as hosts:
        pipeline("text-generation", "distilbert/distilgpt2").save_pretrained(model := f"{folder}/distilgpt2")
        print(loop, fine_tune_and_resume(hosts, loop, model))


if __name__ == "__main__":
    for count in (2, 3):
        compare_kinds_of_nodes(count)
    for name in LOOPS:
        fine_tune_distilgpt2(name)
