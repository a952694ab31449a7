"""`explain` predicts the passes and the memory of streams, for a model that it does not allocate."""

from pathlib import Path

import pytest

from tests.cli.conftest import Command

STREAMS = (
    "-s",
    "algorithm={name: streaming, outer_momentum: auto}",
    "-s",
    "topology=auto",
    "-s",
    "nodes=2",
    "-s",
    "baselines=[]",
)


@pytest.mark.parametrize(
    ("network", "bits", "limit", "steps"),
    [
        (("--link", "100gbit", "--compute", "1000s"), 8, "steps", 4.0),
        (("--link", "100gbit", "--compute", "10s"), 8, "processor", 21.5),
        (("--link", "100mbit", "--compute", "10s"), 2, "link", 157.5),  # 2.25 bits a number, with the scales
        (("--link", "100gbit", "--compute", "10s", "--latency", "10s"), 8, "latency", 121.7),
    ],
)
def test_each_limit_is_predicted_for_70_billion_parameters(
    small: Path, decentral: Command, network: tuple[str, ...], bits: int, limit: str, steps: float
) -> None:
    done = decentral("explain", str(small), *STREAMS, *network, "--parameters", "7e10", "--json")
    assert done.code == 0, done.err
    (row,) = done.json["passes"]["methods"]
    assert (row["bits"], row["limit"], row["pass_steps"]) == (bits, limit, pytest.approx(steps, rel=0.25))
    assert row["main_memory_bytes"] / 7e10 / 4 == pytest.approx(2.5, abs=0.05)


def test_the_experiments_own_model_gets_a_table(small: Path, decentral: Command) -> None:
    done = decentral("explain", str(small), *STREAMS, "--link", "1mbit", "--compute", "10ms")
    assert "steps per sync" in done.out


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (("--parameters", "1e9", "--link", "1gbit"), "without --link BANDWIDTH and --compute TIME"),
        (("--parameters", "nan", "--link", "1gbit", "--compute", "1s"), "must be a number of parameters"),
        (("--parameters", "1e9", "--link", "1gbit", "--compute", "1s"), "is for asynchronous `streaming`"),
    ],
)
def test_a_size_that_cannot_be_used_is_refused(
    small: Path, decentral: Command, options: tuple[str, ...], words: str
) -> None:
    done = decentral("explain", str(small), *options)
    assert (done.code, words in done.line) == (2, True)
