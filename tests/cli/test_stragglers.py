"""--straggler, `stragglers:` and batch sizes by node: what they become, and what is refused."""

import json
from pathlib import Path

import pytest

from decentral.cli.straggler import add_straggler_override
from decentral.config import Transport
from decentral.config.loading import load_experiment
from decentral.config.resolved_methods import resolve_methods
from decentral.errors import ConfigError
from decentral.experiment.preparation.prepared_run import check_transport_support, prepare_all, prepare_main_method
from decentral.experiment.preparation.stragglers import find_cpu_share
from decentral.runtime.cpu_share import CgroupLocation
from tests.cli.commands import finished
from tests.cli.conftest import Command

FILE = """\
nodes: 4
rounds: 3
batch_size: 16
data: digits
model: linear
algorithm: dsgd
topology: ring
"""
GROUP_RECORDING_MODEL = """\
import json
import os
from pathlib import Path

import torch

from decentral.runtime.cpu_share import CgroupLocation


def record_group(model, inputs):
    if torch.is_grad_enabled():
        group = CgroupLocation.detect().own
        limits = [group / name for name in ("cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us")]
        quota = " ".join(limit.read_text() for limit in limits if limit.exists()).split()
        Path(f"group-{os.environ.get('RANK')}.json").write_text(json.dumps([str(group), quota]))


def build():
    model = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))
    model.register_forward_pre_hook(record_group)
    return model
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "straggling.yaml"
    path.write_text(FILE)
    return path


def test_the_option_is_the_section_in_short(file: Path) -> None:
    given = ["node=3,slowdown=10", "every=2,node=1,stall=0.5"]
    slow, stalling = load_experiment(file, add_straggler_override(["rounds=2"], given)).experiment.stragglers
    assert (slow.node, slow.slowdown, slow.every_s) == (3, 10, None)
    assert (stalling.node, stalling.slowdown, stalling.lasting_s, stalling.every_s) == (1, None, 0.5, 2)
    (limited,) = load_experiment(file, add_straggler_override([], ["node=2,cpu=0.1"])).experiment.stragglers
    assert (limited.node, limited.slowdown, limited.cpu) == (2, None, 0.1)
    assert add_straggler_override(["rounds=2"], None) == ["rounds=2"]


@pytest.mark.parametrize(
    "text", ["node=3", "node=3,slowdown=ten", "3,10", "node=3,slowdown=2,stall=1", "node=1,stall=1"]
)
def test_an_option_of_another_form_is_refused(text: str) -> None:
    with pytest.raises(
        ConfigError, match=f"--straggler {text}: .*required: node=I,slowdown=F, node=I,cpu=FRACTION or "
    ):
        add_straggler_override([], [text])


@pytest.mark.parametrize("override", ["stragglers=[{node: 1, slowdown: 2}]", "stragglers.0.slowdown=2"])
def test_the_option_and_an_override_of_the_section_are_refused(override: str) -> None:
    with pytest.raises(ConfigError, match=r"found --straggler and -s stragglers.*; omit one of them"):
        add_straggler_override(["rounds=2", override], ["node=3,slowdown=10"])


@pytest.mark.parametrize(
    ("section", "told"),
    [
        ("stragglers=[{node: 4, slowdown: 2}]", "found node 4; required: one of 0 to 3"),
        ("stragglers=[{node: 1}]", "node 1 would pause forever"),
        ("stragglers=[{node: 1, cpu: 0.5, slowdown: 2}]", "found cpu and slowdown; cpu applies to the whole run"),
        ("batch_size=[16, 16, 16]", "found 3 sizes; required: one for each of 4 nodes"),
    ],
)
def test_what_does_not_fit_the_nodes_is_refused(file: Path, decentral: Command, section: str, told: str) -> None:
    ended = decentral("simulate", str(file), "-s", section)
    assert ended.code == 2
    assert told in ended.err
    assert section.partition("=")[0] in ended.err


def test_nodes_draw_batches_of_their_own_sizes(file: Path) -> None:
    ready = prepare_main_method(load_experiment(file, ["batch_size=[1, 2, 3, 1000]"]).experiment)
    sizes = [len(ready.task.build_batches(node).next()[0]) for node in range(4)]
    assert sizes[:3] == [1, 2, 3]
    assert 300 < sizes[3] < 1000  # all that the node has


def test_simulated_runs_with_a_clock_have_the_same_stragglers(file: Path, decentral: Command) -> None:
    """All wait for the one that is ten times slower: three rounds of 10 x 0.25 s."""
    asked = ["-s", "clock={gradient_s: 0.25, latency_s: 0}", "-s", "stragglers=[{node: 2, slowdown: 10}]"]
    ended = decentral("simulate", str(file), *asked, "--out", str(file.parent / "run"))
    assert ended.code == 0, ended.err
    last = json.loads((file.parent / "run/metrics.jsonl").read_text().splitlines()[-1])
    assert last["seconds"] == pytest.approx(7.5, rel=1e-3)


def test_a_share_of_a_core_is_a_slowdown_in_simulated_runs_and_no_sleep_in_real_ones(
    file: Path, decentral: Command
) -> None:
    asked = ["-s", "clock={gradient_s: 0.25, latency_s: 0}", "-s", "stragglers=[{node: 2, cpu: 0.1}]"]
    ended = decentral("simulate", str(file), *asked, "--out", str(file.parent / "run"))
    assert ended.code == 0, ended.err
    last = json.loads((file.parent / "run/metrics.jsonl").read_text().splitlines()[-1])
    assert last["seconds"] == pytest.approx(7.5, rel=1e-3)
    ready = prepare_main_method(load_experiment(file, ["stragglers=[{node: 2, cpu: 0.1}]"]).experiment)
    assert ready.build_straggler(2) is None
    assert [find_cpu_share(ready.experiment.stragglers, node) for node in range(4)] == [None, None, 0.1, None]


def test_what_cannot_be_limited_is_told_before_processes_start(
    file: Path, decentral: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuses(proc: Path) -> None:
        raise LookupError("no cgroups")

    monkeypatch.setattr(CgroupLocation, "detect", refuses)
    ended = decentral("train", str(file), "--nproc", "4", "--straggler", "node=3,cpu=0.1")
    assert ended.code == 3
    assert "cannot limit a process to 0.1 of a core: no cgroups; required" in ended.err
    assert "slowdown: 10" in ended.err


def test_a_real_node_and_a_simulated_one_stall_at_the_same_times(file: Path) -> None:
    asked = ["stragglers=[{node: 1, every_s: 2, lasting_s: 0.5}]", "clock={gradient_s: 0.1}"]
    ready, again = prepare_all(
        load_experiment(file, asked).experiment, [resolve_methods(load_experiment(file, asked).experiment)[0]] * 2, 0
    )
    real, simulated = ready.build_straggler(1), again.build_straggler(1)
    assert ready.build_straggler(0) is None
    assert real is not None
    assert simulated is not None
    ends = [one._slowdowns[0].intervals.next_boundary_s(1000.0) for one in (real, simulated)]
    assert ends[0] == ends[1]


def test_what_asynchronous_nodes_cannot_do_is_refused_before_they_start(file: Path) -> None:
    ready = prepare_main_method(load_experiment(file, ["algorithm=swift"]).experiment)
    with pytest.raises(ConfigError, match=r"swift is asynchronous: .* NCCL needs both ends .* transport: gloo"):
        check_transport_support(ready, Transport(name="nccl"))


@pytest.mark.processes
@pytest.mark.long
def test_nobody_waits_for_a_slow_process(file: Path) -> None:
    """The others make many steps while the slow one makes a few: a ratio of counts in one run."""
    asked = ("algorithm=swift", "duration_s=4", "least_gradient_s=0.05", "diagnostics=[]", "evaluate_every_s=2")
    options = [word for setting in asked for word in ("-s", setting)]
    code, _, err = finished(
        file.parent, "train", file.name, "--nproc", "4", "--straggler", "node=3,slowdown=10", "--out", "run", *options
    )
    assert code == 0, err
    rows = [json.loads(line) for line in (file.parent / "run/metrics.jsonl").read_text().splitlines()]
    *others, slow = rows[-1]["free_run"]["steps"]
    assert len(rows) == 3
    assert min(others) >= 5 * slow  # a method whose nodes wait makes as many at each
    assert all(sum(counts) > 0 for counts in rows[-1]["free_run"]["staleness"])
    assert rows[-1]["accuracy"] > 0.6


@pytest.mark.processes
@pytest.mark.long
@pytest.mark.unforked
def test_only_the_straggler_trains_with_a_tenth_of_a_core_and_its_group_is_removed(file: Path) -> None:
    (file.parent / "recording.py").write_text(GROUP_RECORDING_MODEL)
    asked = ("nodes=2", "model=recording:build", "algorithm=swift", "duration_s=2", "diagnostics=[]")
    options = [word for setting in (*asked, "evaluate_every_s=2") for word in ("-s", setting)]
    code, _, err = finished(
        file.parent, "train", file.name, "--nproc", "2", "--straggler", "node=1,cpu=0.1", "--out", "run", *options
    )
    if code == 3:
        pytest.skip(err)
    assert code == 0, err
    assert min(json.loads((file.parent / "run/metrics.jsonl").read_text().splitlines()[-1])["free_run"]["steps"]) > 0
    other_group, _ = json.loads((file.parent / "group-0.json").read_text())
    slow_group, (quota_us, period_us) = json.loads((file.parent / "group-1.json").read_text())
    assert Path(other_group) == CgroupLocation.detect().own
    assert int(quota_us) / int(period_us) == 0.1
    assert not Path(slow_group).exists()
