"""`bench step`, `large` and `cluster` on real processes: every method is timed, and its figures belong together."""

from pathlib import Path

import pytest

import decentral
from decentral.experiment.benchmarks.cluster import TREE_HOOK, select_rows
from tests.cli.commands import finished
from tests.cli.conftest import Result

pytestmark = [pytest.mark.processes, pytest.mark.timeout(180)]


@pytest.mark.long
def test_each_method_is_timed_and_foretold(small: Path) -> None:
    """No time is asserted; that the figures belong together is."""
    options = ("-s", "nodes=2", "--repetitions", "1", "--steps", "1", "--no-rivals", "--json")
    result = Result(*finished(small.parent, "bench", "step", str(small), *options))
    assert result.code == 0
    first, *later = result.complaints.splitlines()
    assert first == "decentral: preparing 6 rows"
    assert all(line.startswith(("decentral: warming up: ", "decentral: repeat 1 of 1: ")) for line in later)
    document = result.json
    assert document["machine"]["memory_bytes_s"] > 0 < document["machine"]["loopback_bytes_s"]
    bare, *timed, unwrapped, wrapped = document["subjects"]
    assert (unwrapped["name"], wrapped["name"]) == ("own loop, not wrapped", "own loop, dsgd ring")
    assert wrapped["efficiency"] == pytest.approx(unwrapped["median_ms"] / wrapped["median_ms"])
    assert (bare["name"], bare["predicted_ms"]) == ("bare computation", None)
    assert [row["name"] for row in timed] == ["dsgd ring", "allreduce", "ddp"] == list(document["predictions"])
    for row in timed:
        parts = document["predictions"][row["name"]]
        step_s = parts["compute_s"] + parts["wire_s"] + parts["latency_s"] + parts["mixing_s"] - parts["hidden_s"]
        assert row["predicted_ms"] == pytest.approx(1e3 * step_s)
        assert row["predicted_over_measured"] == pytest.approx(row["predicted_ms"] / row["median_ms"])
        assert parts["compute_s"] == pytest.approx(1e-3 * bare["median_ms"])
        assert parts["latency_s"] == 0  # on one host
        assert parts["wire_s"] == 0  # in shared memory
    assert document["transports"] == dict.fromkeys(document["predictions"], "shared memory")


@pytest.mark.long
def test_only_the_chosen_rows_are_timed_beside_their_bare_steps(small: Path) -> None:
    command = ("bench", "step", str(small), "-s", "nodes=2", "--repetitions", "1", "--json", "--only")
    result = Result(*finished(small.parent, *command, "own loop, dsgd ring"))
    rows = [row["name"] for row in result.json["subjects"]]
    assert rows == ["bare computation", "own loop, not wrapped", "own loop, dsgd ring"]
    result = Result(*finished(small.parent, *command, "dsgd"))
    assert result.code == 2
    assert "found no row 'dsgd' to time; give `--only` one of 'bare computation', 'dsgd ring'" in result.complaints


def test_streams_of_a_large_model_are_measured_beside_a_plain_loop_and_ddp(tmp_path: Path) -> None:
    """No time is asserted; that the figures belong together is."""
    options = ("--parameters", "2e5", "--step-s", "0.01", "--steps", "30", "--json")
    settings = ("-s", "compare=[]", "-s", "baselines=[{algorithm: ddp}]", "-s", "algorithm.budget=1")
    result = Result(*finished(tmp_path, "bench", "large", *options, *settings))
    assert result.code == 0, result.complaints
    plain, streaming, ddp = result.json["methods"]
    assert (plain["name"], ddp["name"], result.json["parameters"]) == ("plain loop", "ddp", 196_608)
    assert (ddp["lag_steps"], ddp["pass_steps"]) == (0, None)
    assert streaming["lag_steps"] > 0 < streaming["bytes_per_step"]
    assert streaming["pass_s"] == pytest.approx(streaming["pass_steps"] * streaming["step_s"])
    assert streaming["share_of_steps"] == pytest.approx(plain["step_s"] / streaming["step_s"])


TINY_CLUSTER = ("bench", "cluster", "-s", "nodes=2", "--parameters", "2e4", "--step-s", "0", "--steps", "2")


@pytest.mark.parametrize("network", [None, "10mbit"])
def test_the_hook_is_a_row_unless_links_are_emulated(network: str | None) -> None:
    experiment = decentral.load("bench_cluster", transport={"emulate": network}).experiment
    assert (TREE_HOOK in select_rows(experiment, ())) == (network is None)


def test_chosen_rows_have_their_shares_of_a_plain_loop(tmp_path: Path) -> None:
    """PowerSGD has a bucket for each layer here. Several buckets under way at once would hang over gloo."""
    names = ["dsgd ring", "ddp fp16 every 4", "ddp powersgd"]
    options = ("-s", "compare=[]", "--repetitions", "1", "--json", *(f"--only={name}" for name in names))
    result = Result(*finished(tmp_path, *TINY_CLUSTER, *options))
    assert result.code == 0, result.complaints
    plain, *rows = result.json["methods"]
    assert [row["name"] for row in rows] == names
    assert result.json["parameters"] == 12 * 41**2
    assert rows[0]["script"] == "wrap(model, optimizer, algorithm='dsgd', topology='ring')"
    for row in rows:
        assert row["shares"] == [row["share_of_steps"]] == [pytest.approx(plain["step_s"] / row["step_s"])]


@pytest.mark.long
@pytest.mark.parametrize("command", [TINY_CLUSTER, ("bench", "large", "--parameters", "1e5", "--steps", "8")])
def test_survive_is_timed_beside_a_baseline_that_cannot_have_it(command: tuple[str, ...], tmp_path: Path) -> None:
    settings = ("transport.survive=true", "algorithm=tree-allreduce", "compare=[]", "baselines=[{algorithm: ddp}]")
    result = Result(*finished(tmp_path, *command, *(f"--set={setting}" for setting in settings), "--json"))
    assert result.code == 0, result.complaints
    assert {row["name"].split()[0] for row in result.json["methods"] if row["step_s"]} >= {"tree-allreduce", "ddp"}


@pytest.mark.long
def test_all_shipped_rows_take_turns_in_rotated_order(tmp_path: Path) -> None:
    result = Result(*finished(tmp_path, *TINY_CLUSTER, "--repetitions", "2", "--step-jitter", "0.1", "--json"))
    assert result.code == 0, result.complaints
    names = [row["name"] for row in result.json["methods"]]
    turns = [line.split(" of 2: ")[1] for line in result.complaints.splitlines() if "repeat " in line]
    assert turns == [*names, *names[1:], "plain loop"]
    result = Result(*finished(tmp_path, *TINY_CLUSTER, "--only", "dsgd"))
    assert result.code == 2
    assert "found no row 'dsgd' to time; give `--only` one of 'plain loop', 'dsgd ring'" in result.complaints
