"""Real processes that are killed or stopped at random: the others go on, and all are there in the end."""

import json
from pathlib import Path

import pytest

from tests.cli.commands import finished

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]

FILE = """\
nodes: 3
rounds: {rounds}
batch_size: 16
evaluate_every: 100
diagnostics: []
data: digits
model: linear
optimizer: {{lr: 0.1}}
least_gradient_s: 0.02
algorithm: {algorithm}
topology: complete
transport: {{patience_s: 1}}
"""
UNFORKED = pytest.mark.unforked  # SIGSTOP would stop only a proxy
ROUNDS = {"kill": 400, "freeze": 500}


@pytest.mark.long
@pytest.mark.parametrize(
    ("algorithm", "transport", "fault"),
    [
        ("dsgd", "auto", "kill"),
        pytest.param("gradient-tracking", "auto", "freeze", marks=UNFORKED),
        ("{name: choco, compression: top-k, consensus_step: 0.1}", "gloo", "kill"),
        ("{name: ad-psgd, max_delay: 3}", "gloo", "kill"),
        pytest.param("{name: swift, max_delay: 3}", "auto", "freeze", marks=UNFORKED),
        ("async-gradient-push", "auto", "kill"),
    ],
)
def test_a_node_with_a_fault_comes_back(algorithm: str, transport: str, fault: str, tmp_path: Path) -> None:
    (tmp_path / "run.yaml").write_text(FILE.format(rounds=ROUNDS[fault], algorithm=algorithm))
    kinds = ["--freezes", "1" if fault == "freeze" else "0", "--frozen", "4"]
    options = [*kinds, "--kills", "1", "--every", "1", "-s", f"transport.name={transport}", "--out", "run", "--json"]
    code, out, err = finished(tmp_path, "chaos", "run.yaml", *options)
    assert code == 0, err
    outcome = json.loads(out)
    (found,) = outcome["faults"]
    assert (found["kind"], outcome["violations"]) == (fault, [])
    assert found["back_s"] is not None, err
    assert outcome == json.loads((tmp_path / "run" / "chaos.json").read_text())
    last = json.loads((tmp_path / "run" / "metrics.jsonl").read_text().splitlines()[-1])
    assert last["round"] == ROUNDS[fault]
    assert None not in last["node_accuracy"]
    assert last["consensus_distance"] < 1
    assert len([*(tmp_path / "run" / "models").glob("node-*")]) == 3
    assert "Traceback" not in err


@pytest.mark.long
def test_a_method_that_needs_all_is_refused(tmp_path: Path) -> None:
    (tmp_path / "run.yaml").write_text(FILE.format(rounds=10, algorithm="allreduce"))
    code, _, err = finished(tmp_path, "chaos", "run.yaml")
    assert code == 2
    assert "but allreduce needs every node" in err
