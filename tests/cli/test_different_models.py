"""Commands for nodes with different models: each does what is right, or refuses in one line."""

from pathlib import Path

import pytest
from safetensors.torch import load_file

from tests.cli.conftest import Command

MIXED = """\
nodes: 4
rounds: 6
data: digits
unlabeled: 40
model: [linear, mlp]
algorithm: {name: trust-distillation, every: 3}
topology: ring
compare: [{algorithm: {name: feddf, every: 3, steps: 2}}]
baselines: [{algorithm: alone}]
"""


@pytest.fixture(autouse=True)
def _mixed(tmp_path: Path) -> None:
    (tmp_path / "mixed.yaml").write_text(MIXED)


@pytest.mark.parametrize(
    ("settings", "code", "words"),
    [
        ("algorithm=dsgd", 2, "found 2 different models; dsgd needs the same model on all nodes"),
        ("baselines=[{algorithm: ddp}]", 2, "set baselines: [{algorithm: alone}]"),
        ("nodes=5", 2, "model: found 2 models for 5 nodes"),
        ("model=[]", 2, "model: found []; required: a list, not empty"),
        ("model=[linear, [mlp]]", 2, "model.1: found"),
        ("model.1=mpl", 2, "model.1.name: unknown name 'mpl'; did you mean 'mlp'?"),
        ("model.1.hiden=[3]", 2, "model.1.hiden: unknown key"),
        ("model.1=gru", 2, "model.1: model 'gru' found samples of shape"),
        ("unlabeled=null;compare=[]", 2, "found no unlabeled samples"),
        ("unlabeled=1435", 2, "unlabeled: found 1435 of 1438 training samples"),
        ("data=quadratics", 2, "quadratics with a list of models"),
        ("data=quadratics;model={name: linear, bias: false}", 2, "distillation needs classes"),
        ("transport.survive=true;compare=[];baselines=[]", 2, "trust-distillation needs every node"),
        ("topology.weights=uniform", 0, "uses no mixing weights"),
        ("algorithm.compression=sign", 2, "compression: unknown key"),
        ("algorithm={name: consensus-control, of: feddf, target: 1}", 2, "but feddf may have different models"),
        ("algorithm.warmup=3", 0, "from round 7 on, but the run has only 6"),
        ("diagnostics=[edges];compare=[];baselines=[]", 0, "edges cannot be measured"),
    ],
)
def test_what_does_not_fit_gets_one_line(decentral: Command, settings: str, code: int, words: str) -> None:
    result = decentral("check", "mixed.yaml", *(word for each in settings.split(";") for word in ("-s", each)))
    assert result.code == code
    assert words in result.line


def test_check_and_explain_know_each_model(decentral: Command) -> None:
    assert "2 models of 650 to 4810 parameters" in decentral("check", "mixed.yaml").out
    sent = [
        3 * each["bytes_per_round_busiest_node"]
        for each in decentral("explain", "mixed.yaml", "--json").json["methods"]
    ]
    assert sent == pytest.approx([2 * (64 + 1600), 1.5 * 1600 + 4 * 4811, 0])


def test_a_nodes_model_is_exported_and_no_average(decentral: Command) -> None:
    assert decentral("simulate", "mixed.yaml", "--out", "run", "-s", "checkpoint.every=3").code == 0
    for source in ((), ("--from", "round-3")):
        refused = decentral("export", "run", "--force", *source)
        assert (refused.code, "have no average; use --model best" in refused.line) == (2, True)
        for node, numbers in ((1, 650), (2, 4810)):
            assert decentral("export", "run", "--model", f"node={node}", "--force", *source).code == 0
            assert sum(tensor.numel() for tensor in load_file("model.safetensors").values()) == numbers


@pytest.mark.long
def test_the_report_says_what_its_scores_are(decentral: Command) -> None:
    tuned = ("--tune", "-s", "tune.lr=[0.1, 0.2]")
    assert decentral("speedup", "mixed.yaml", "--simulated", "--out", "run", *tuned).code == 0
    page = Path("run/report.html").read_text()
    assert "There is no averaged model" in page
    assert "4,810, the largest of 2 models" in page
    assert "Consensus distance against" not in page
