"""`check` finds whatever is wrong, in one line with the place, and exits with 2."""

from pathlib import Path

import pytest

from decentral.config.shipped import list_shipped_experiments
from tests.cli.conftest import SMALL, Command
from tests.optim.cases import CASES as OPTIMIZERS

SEVEN = "import networkx as nx\n\ndef build(nodes):\n    return nx.cycle_graph(7)\n"
APART = "import networkx as nx\n\ndef build(nodes):\n    return nx.Graph([(0, 1), (2, 3)])\n"
NEGATIVE = """\
import networkx as nx

def build(nodes):
    graph = nx.cycle_graph(nodes)
    graph.add_edge(2, 2, weight=-0.5)
    return graph
"""
ENTITY_BOMB = """<?xml version="1.0"?>
<!DOCTYPE lolz [<!ENTITY a "ha"><!ENTITY b "&a;&a;&a;&a;&a;&a;&a;&a;"><!ENTITY c "&b;&b;&b;&b;&b;&b;&b;&b;">]>
<graphml xmlns="http://graphml.graphdrawing.org/xmlns">
<graph edgedefault="undirected"><node id="&c;"/></graph></graphml>
"""
NARROW_MODEL = """\
from torch import nn

def build(width: int = 3):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, width))
"""
PAPERS = ("paper_choco", "paper_delay", "paper_momentum", "paper_tokens")
"""The shipped experiments whose data users have to fetch."""
ALIAS_BOMB = SMALL + "compare: [&a [x, x], &b [*a, *a], &c [*b, *b], *c]\n"


@pytest.mark.parametrize(
    "name",
    [
        # These search the consensus steps of many compressors, or read large data.
        pytest.param(name, marks=pytest.mark.long if name.startswith(("compressors", "streaming", "situation")) else ())
        for name in list_shipped_experiments()
        if name not in PAPERS  # see test_papers.py
    ],
)
@pytest.mark.long_except(every=6)
def test_every_shipped_experiment_is_sound(decentral: Command, name: str) -> None:
    if name == "optimizers" and "muon" not in OPTIMIZERS:
        pytest.skip("Muon needs torch 2.9")
    result = decentral("check", name, "--json")
    if "apt install" in result.out + result.complaints:
        pytest.skip("its data is not installed")
    assert (result.code, result.json["ok"]) == (0, True)
    told = [line.partition(": the data is non-IID")[0] for line in result.complaints.splitlines()]
    expected = ("no paper describes qg-dsgdm with compression=sign", "no paper describes fedbuff")
    told = [line for line in told if not line.removeprefix("decentral: ").startswith(expected)]
    biased = "decentral: warning: async-sgd with assign: ready, by which fast nodes get more work items"
    rule = "decentral: agreed, rate follows: the learning rate is lr * (batch size / 4), which is lr * 1 at first"
    costs = {"stragglers": [biased], "batch_sizes": [rule]}
    costs["situation_skewed_data"] = [biased.replace("async-sgd", "fedbuff")]
    costs["five_families"] = [  # on its slow lines, these two need fewer bytes than their papers send
        "decentral: qg-dsgdm updates the weights by its own rule; from your SGD it takes momentum=0.9, nesterov=False",
        "decentral: no paper describes qg-dsgdm with compression=bf16 and every=24, so no proof covers it",
        "decentral: no paper describes sa-srrw with compression=bf16 and every=12, so no proof covers it",
    ]
    costs["cluster_line"] = [line.replace("=24", "=8").replace("=12", "=27") for line in costs["five_families"]]
    costs["own_graph"] = [
        "decentral: the graph is the network, so tree-allreduce in 16 bits replaces the baseline ddp",
        *(line.replace("=24", "=9").replace("=12", "=9") for line in costs["five_families"]),
        "decentral: no paper describes ad-psgd with compression=bf16 and every=2, so no proof covers it",
    ]
    costs["two_sites"] = [
        "decentral: ./two_sites.csv: bandwidth 0.25 to 25 Mbit/s, from `bandwidth`; latency 0 to 40 ms, from `latency`",
        "decentral: no paper describes choco with overlap=3, so no proof covers it",
        "decentral: qg-dsgdm updates the weights by its own rule; from your SGD it takes momentum=0.5, nesterov=False",
        "decentral: no paper describes qg-dsgdm with compression=bf16 and every=32 and overlap=32, so no proof covers "
        "it",
        "decentral: no paper describes sa-srrw with compression=bf16 and every=18, so no proof covers it",
    ]
    costs["scaling"] = costs["five_families"][:1]
    costs["paper_momentum_small"] = [
        "decentral: qg-dsgdm updates the weights by its own rule; from your SGD it takes momentum=0.9, nesterov=True"
    ]
    costs["paper_saturation"] = [
        "decentral: targets of quadratic_problems:draw_noisy_problem are read as numbers to predict"
    ]
    assert told == costs.get(name, []), "it compares what that costs"


def test_it_lists_the_methods_that_speedup_would_run(decentral: Command, small: Path) -> None:
    result = decentral("check", str(small))
    assert result.code == 0
    assert [line.strip() for line in result.out.splitlines()[1:]] == ["dsgd ring", "allreduce", "ddp"]


@pytest.mark.parametrize(
    ("content", "found", "required"),
    [
        (SEVEN, "my_graph.py returned 7 nodes for nodes=4", "exactly 4"),
        (APART, "my_graph.py", "connected"),
        (NEGATIVE, "2-2", "weight"),
        ("def build(nodes)\n", "my_graph.py:1: SyntaxError", ""),
        (
            "def build(nodes):\n    raise RuntimeError('no such rack')\n",
            "my_graph.py:2: RuntimeError: no such rack",
            "",
        ),
        ("def built(nodes):\n    pass\n", "no function 'build'", "did you mean 'built'"),
    ],
)
def test_a_faulty_graph_of_the_users_own(
    decentral: Command, small: Path, content: str, found: str, required: str
) -> None:
    (small.parent / "my_graph.py").write_text(content)
    result = decentral("check", str(small), "-s", "topology=./my_graph.py")
    assert result.code == 2
    assert result.out == ""
    assert found in result.line
    assert required in result.line


@pytest.mark.parametrize(
    ("override", "line"),
    [
        ("topology=mine", "the gallery has no topology 'mine'; did you mean './mine.py'?"),
        ("data=mine", "data.name: unknown name 'mine'; to use code of mine.py, write mine:NAME"),
        ("model=mine.py", "model.name: unknown name 'mine.py'; to use code of mine.py, write mine:NAME"),
        ("model=mine.Net", "model.name: unknown name 'mine.Net'; to use code of mine.py, write mine:Net"),
        ("algorithm=mine", "algorithm.name: unknown name 'mine'; to use code of mine.py, write mine:NAME"),
    ],
)
def test_a_file_of_the_users_own_by_its_plain_name(
    decentral: Command, small: Path, monkeypatch: pytest.MonkeyPatch, override: str, line: str
) -> None:
    """The file may lie beside the experiment or in the current folder."""
    (small.parent / "mine.py").touch()
    assert line in decentral("check", str(small), "-s", override).line
    (small.parent / "elsewhere").mkdir()
    monkeypatch.chdir(small.parent / "elsewhere")
    assert line in decentral("check", str(small), "-s", override).line


def test_the_cells_of_a_sweep_are_checked(decentral: Command, small: Path) -> None:
    assert "2 cells are valid" in decentral("check", str(small), "-s", "sweep={rounds: [1, 2]}").out
    result = decentral("check", str(small), "-s", "sweep={roundz: [1, 2]}")
    assert (result.code, "did you mean 'rounds'" in result.line) == (2, True)


def test_a_graphml_file_with_an_entity_bomb(decentral: Command, small: Path) -> None:
    (small.parent / "bomb.graphml").write_text(ENTITY_BOMB)
    result = decentral("check", str(small), "-s", "topology=bomb.graphml")
    assert result.code == 2
    assert "bomb.graphml" in result.line


def test_a_yaml_alias_bomb(decentral: Command, small: Path) -> None:
    small.write_text(ALIAS_BOMB)
    result = decentral("check", str(small))
    assert result.code == 2
    assert "small.yaml:13:11: " in result.line


@pytest.mark.parametrize(
    ("override", "line"),
    [
        ("topologee=ring", "unknown key; did you mean 'topology'?"),
        ("topology.degre=3", "topology.degre: unknown key"),
        ("optimizer.momentun=0.9", "optimizer.momentun: unknown key; did you mean 'momentum'?"),
        ("optimizer.name=torch.optim.SDG", "did you mean 'SGD'?"),
        ("optimizer={name: torch.optim.LBFGS}", "without a closure"),
        ("optimizer.momentum=-1", "Invalid momentum value"),
        ("model=mlpp", "did you mean 'mlp'?"),
        ("model.hidden=[0]", "model.hidden.0"),
        ("nodes=0", "nodes"),
        ("nodes=1438", "1438 nodes with at least 2 samples each"),
        ("topology.weights=uniform", None),
        ("topology={name: star, weights: uniform}", "use weights: metropolis"),
        ("topology=davis", "32"),
        ("data={name: mnist, root: nowhere}", "nowhere"),
        ("model=nowhere:build", "no module 'nowhere'"),
        ("data=quadratics", "quadratics"),
        ("algorithm={name: dsgd, compression: fp16}", None),
        (
            "algorithm={name: dsgd, compression: {name: top-k, fraction: 0.01}}",
            "`compression: top-k` needs error feedback",
        ),
        ("algorithm={name: dsgd, compression: topk}", "algorithm.compression.name: unknown name 'topk'; did you mean"),
        (
            "algorithm={name: dsgd, compression: {name: top-k, fraction: 2}}",
            "algorithm.compression.fraction: found 2; required: a number, above 0, at most 1",
        ),
        (
            "algorithm={name: dsgd, compression: {name: top-k, values: int9}}",
            "algorithm.compression.values.name: unknown name 'int9'; did you mean 'int8'?",
        ),
        ("algorithm={name: dsgd, compression: {name: qsgd, bits: 3}}", "algorithm.compression.bits: found 3; required"),
    ],
)
def test_one_line_for_one_override(decentral: Command, small: Path, override: str, line: str | None) -> None:
    result = decentral("check", str(small), "-s", override)
    if line is None:
        assert (result.code, result.complaints) == (0, "")
    else:
        assert result.code == 2
        assert line in result.line


@pytest.mark.parametrize("verb", ["train", "simulate"])
def test_a_gpu_that_is_missing_is_one_line_and_no_folder(decentral: Command, small: Path, verb: str) -> None:
    result = decentral(verb, str(small), "-s", "device=cuda:99")
    assert result.code == 3
    assert result.line.startswith("device: cuda:99, but ")
    assert not (small.parent / "runs").exists()


def test_nccl_without_a_gpu_is_one_line_and_no_folder(decentral: Command, small: Path) -> None:
    result = decentral("train", str(small), "-s", "transport=nccl")
    assert result.code == 2
    assert result.line.endswith("this rank computes on the CPU; set device: cuda, or use auto")
    assert not (small.parent / "runs").exists()


def test_the_baselines_of_a_file_with_survive_run_without_it(decentral: Command, small: Path) -> None:
    walk = ("-s", "algorithm=mcgd", "-s", "transport={survive: true}", "-s", "optimizer={lr: 0.1}")
    survives = decentral("check", str(small), *walk)
    assert survives.code == 0
    assert [line.split()[0] for line in survives.out.splitlines()[1:]] == ["mcgd", "allreduce", "ddp"]
    assert len(decentral("explain", str(small), *walk, "--json").json["methods"]) == 3


@pytest.mark.parametrize(
    ("overrides", "line"),
    [
        (["transport=nccl"], "this rank computes on the CPU; set device: cuda, or use auto"),
        (
            ["transport=nccl", "device=cuda", "algorithm=swift"],
            "swift is asynchronous: its nodes do not wait for each other, but NCCL needs both ends",
        ),
        (
            ["transport=nccl", "device=cuda", "algorithm={name: mcgd, route: letters}", "optimizer.momentum=0"],
            "NCCL receives only from a specified rank; use",
        ),
        (["checkpoint={every_s: 1}"], "dsgd ring runs for a number of rounds, so set `every`"),
        (
            ["compare=[{topology: rnig}]"],
            "'ring'? (this stops `decentral speedup`, but not `train`, which runs the main method alone)",
        ),
        (["topology=auto", "transport.emulate=[1mbit, 2mbit]"], "transport.emulate.rates: found a list of 2"),
        (["topology=auto", "clock={rates: [1mbit, 2mbit]}"], "clock.rates: found a list of 2"),
    ],
)
def test_check_refuses_what_a_run_would(decentral: Command, small: Path, overrides: list[str], line: str) -> None:
    refused = decentral("check", str(small), *(word for override in overrides for word in ("-s", override)))
    assert refused.code == 2
    assert line in refused.line


@pytest.mark.parametrize("verb", ["check", "explain"])
def test_what_only_plans_needs_no_gpu(decentral: Command, small: Path, verb: str) -> None:
    assert decentral(verb, str(small), "-s", "device=cuda:99").code == 0


def test_groups_must_divide_the_nodes(decentral: Command, small: Path) -> None:
    result = decentral("check", str(small), "-s", "algorithm={name: hierarchical, group: 3}")
    assert result.code == 2
    assert result.line.endswith("nodes: 4 cannot be split into groups of 3; group must divide nodes")
    assert "algorithm.group" in result.line


def test_explain_draws_the_graph_of_groups_and_counts_bytes_of_nodes(decentral: Command, small: Path) -> None:
    plans = {}
    for between in ("leaders", "ranks", "slices"):
        choice = f"algorithm={{name: hierarchical, group: 2, between: {between}}}"
        plan = decentral("explain", str(small), "-s", choice, "--json").json["methods"][0]
        assert plan["name"] == f"hierarchical 2 {between} ring"
        assert plan["topology"]["nodes"] == 2
        plans[between] = plan["bytes_per_round_busiest_node"]
    model = 4 * 1210  # 64 x 16 + 16 + 16 x 10 + 10 numbers
    assert plans == {
        "leaders": 3 * model + 64,  # one neighbor; two vectors are averaged inside, each at 2 (k - 1) / k of its size
        "ranks": 2 * model + 64,
        "slices": 2 * model + (model // 2 + 7) // 8 * 8 + 64,
    }


def test_json_carries_the_fault_too(decentral: Command, small: Path) -> None:
    result = decentral("check", str(small), "-s", "nodes=0", "--json")
    assert result.code == result.json["exit_code"] == 2
    assert result.json["error"] == result.line


def test_a_model_whose_outputs_do_not_fit_the_classes(decentral: Command, small: Path) -> None:
    (small.parent / "narrow_model.py").write_text(NARROW_MODEL)
    result = decentral("check", str(small), "-s", "model=narrow_model:build")
    assert result.code == 2
    assert "(2, 3)" in result.line
    assert "(2, 10)" in result.line
    good = decentral("check", str(small), "-s", "model={name: narrow_model:build, width: 10}", "--json")
    assert (good.code, good.json["parameters"]) == (0, 650)


def test_the_memory_of_links_between_gpus_is_counted(decentral: Command, small: Path) -> None:
    documents = [decentral("explain", str(small), "--json", *more).json for more in ([], ["-s", "device=cuda"])]
    memory = [document["methods"][0]["memory_bytes_busiest_node"] for document in documents]
    assert memory[1] == memory[0] | {"NCCL": 400_000_000}
