"""Real processes: started by torchrun's launcher or by hand, interrupted, killed, and compared with the simulator."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from hashlib import sha256
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.cli.commands import finished, job, ranks, wait_for
from tests.cli.conftest import Command
from tests.support.forking.process_tree import find_process, list_alive, wait_until_gone

pytestmark = [pytest.mark.processes, pytest.mark.timeout(180)]


RESULT_KEYS = {
    "name",
    "final_accuracy",
    "worst_node_accuracy",
    "seconds_to_target",
    "bytes_per_node",
    "speedup_vs_allreduce",
    "speedup_vs_ddp",
    "per_seed",
}


TORCHRUN = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2")
GREETING_GRAPH = """\
import os

import networkx as nx


def build(nodes):
    if "RANK" in os.environ:
        os.write(1, b"a library's greeting\\n")
    return nx.path_graph(nodes)
"""


def train_and_compare(
    small: Path, decentral: Command, *options: str, launcher: Sequence[str] = ()
) -> subprocess.CompletedProcess[str]:
    """Train two nodes on real processes, and assert that models and bytes are those of `simulate`."""
    arguments = (small.name, "-s", "nodes=2", *options)
    train = (sys.executable, *launcher, "-m", "decentral", "train", *arguments, "--out", "real")
    done = subprocess.run(train, capture_output=True, text=True, timeout=150)
    assert done.returncode == 0, done.stderr
    assert decentral("simulate", *arguments, "--out", "simulated").code == 0
    for node in range(2):
        name = f"models/node-{node}.safetensors"
        assert (small.parent / "real" / name).read_bytes() == (small.parent / "simulated" / name).read_bytes()
    sent = [
        json.loads((small.parent / run / "metrics.jsonl").read_text().splitlines()[-1])["bytes_sent"]
        for run in ("real", "simulated")
    ]
    assert sent[0] == sent[1]
    return done


@pytest.mark.unforked
def test_train_gives_the_models_of_simulate_and_prints_only_its_json(small: Path, decentral: Command) -> None:
    """gloo of torch 2.8 writes to the file descriptor of stdout, which would make the output of `--json` unreadable."""
    (small.parent / "greeting.py").write_text(GREETING_GRAPH)
    done = train_and_compare(small, decentral, "-s", "topology=./greeting.py", "--json")
    assert "a library's greeting" in done.stderr
    assert json.loads(done.stdout)


def test_torchrun_gives_the_models_of_simulate(small: Path, decentral: Command) -> None:
    """The unforked job of this launcher is in tests/released."""
    train_and_compare(small, decentral, launcher=TORCHRUN)


ONE_PEER = """\
import networkx as nx

WEIGHTS = "given"


def build(nodes):
    turns = []
    for k in range((nodes - 1).bit_length()):
        turn = nx.DiGraph()
        turn.add_weighted_edges_from((i, (i + 2**k) % nodes, 0.5) for i in range(nodes))
        turns.append(turn)
    return turns
"""


@pytest.mark.long
def test_a_directed_schedule_of_a_users_file_gives_the_models_of_simulate(small: Path, decentral: Command) -> None:
    """One receives from another node than one sends to, and from another in the next round."""
    (small.parent / "one_peer.py").write_text(ONE_PEER)
    settings = ("-s", "topology=./one_peer.py", "-s", "transport.name=gloo")
    code, _, err = finished(small.parent, "train", small.name, "--nproc", "4", *settings, "--out", "real")
    assert code == 0, err
    assert decentral("simulate", small.name, *settings, "--out", "simulated").code == 0
    digests = {
        run: [
            sha256((small.parent / run / f"models/node-{node}.safetensors").read_bytes()).hexdigest()
            for node in range(4)
        ]
        for run in ("real", "simulated")
    }
    assert digests["real"] == digests["simulated"]
    assert len(set(digests["real"])) == 2  # the last turn takes the mean of nodes that are 2 apart


@pytest.mark.long
def test_a_method_that_diverges_is_told_and_the_others_go_on(small: Path) -> None:
    """Two labels that look alike as folders must not share one, either."""
    wild = "compare=[{label: D SGD, optimizer: {lr: 1.0e+30}}, {label: D-SGD, optimizer: {lr: 0.1}}]"
    overrides = ("-s", "nodes=3", "-s", wild, "-s", "baselines=[]", "-s", "target=null")
    code, out, err = finished(small.parent, "speedup", small.name, *overrides, "--out", "run", "--json")
    assert code == 0, err
    failures = {method["name"]: method["per_seed"][0]["failure"] for method in json.loads(out)["methods"]}
    assert failures["dsgd ring"] is failures["D-SGD"] is None
    assert "diverged in round" in failures["D SGD"]
    folders = {method["per_seed"][0]["folder"] for method in json.loads(out)["methods"]}
    assert len(folders) == 3


@pytest.mark.long
def test_speedup_compares_a_users_graph_with_both_baselines(small: Path) -> None:
    (small.parent / "pair.edgelist").write_text("0 1\n")
    overrides = ("-s", "nodes=2", "-s", "topology=pair.edgelist", "-s", "partition=iid", "-s", "seeds=[0, 1]")
    overrides += ("--predict", "-s", "clock={gradient_s: 0.001}", "--straggler", "node=1,slowdown=2")
    code, out, err = finished(small.parent, "speedup", small.name, *overrides, "--out", "run", "--json")
    assert code == 0, err
    document = json.loads(out)
    assert [method["name"] for method in document["methods"]] == ["dsgd pair", "allreduce", "ddp"]
    assert [method["algorithm"] for method in document["predicted"]] == ["dsgd", "allreduce", "allreduce"]
    assert all(method["seconds"] > 0 for method in document["predicted"])
    for method in document["methods"]:
        assert set(method) >= RESULT_KEYS
        assert method["final_accuracy"] > 0.5
        assert [run["seed"] for run in method["per_seed"]] == [0, 1]
    assert Path(small.parent / document["report"]).read_text().startswith("<!DOCTYPE html>")
    ours, theirs = (
        load_file(small.parent / "run" / method / "seed-1" / "models" / "node-0.safetensors")
        for method in ("01-allreduce", "02-ddp")
    )
    for name, tensor in ours.items():
        torch.testing.assert_close(tensor, theirs[name], rtol=0, atol=1e-6)


@pytest.mark.long
@pytest.mark.parametrize("transport", ["shared-memory", "gloo"])
@pytest.mark.parametrize(("signaled", "how"), [(signal.SIGKILL, "lost"), (signal.SIGSTOP, "waited")])
def test_who_loses_a_neighbor_says_so_and_ends(small: Path, signaled: signal.Signals, how: str, transport: str) -> None:
    """A killed neighbor closes its connection, a stopped one says nothing: in both cases nobody may hang."""
    before = set(os.listdir("/dev/shm"))
    settings = ("nodes=2", "rounds=1000000", "evaluate_every=1000000", "transport.timeout_s=3")
    settings += (f"transport.name={transport}",)
    overrides = [word for setting in settings for word in ("-s", setting)]
    with ranks(small.parent, 2, "train", small.name, *overrides, "--out", "run") as (survivor, victim):
        wait_for(small.parent / "run" / "metrics.jsonl", 1, [survivor, victim])
        time.sleep(1)  # into the rounds, where nobody evaluates
        os.kill(find_process(victim.pid), signaled)
        _, told = survivor.communicate(timeout=60)
        assert survivor.returncode == 4, told
    assert f"{how} " in told
    assert "node 1 in round" in told
    assert "Traceback" not in told
    added = set(os.listdir("/dev/shm")) - before
    assert not {name for name in added if not name.startswith(("sm_segment.", "osc_"))}  # another worker may run MPI


def test_a_job_whose_node_is_killed_ends_with_4_and_leaves_nobody(small: Path) -> None:
    with job(small.parent, "train", small.name) as (launcher, nodes):
        os.kill(nodes[1], signal.SIGKILL)
        _, err = launcher.communicate(timeout=60)
        assert launcher.returncode == 4, err
        assert "node 1" in err
        assert "Traceback" not in err
        assert list_alive(nodes) == []


def test_an_interrupted_job_ends_with_130_and_leaves_nobody(small: Path) -> None:
    with job(small.parent, "train", small.name) as (launcher, nodes):
        launcher.send_signal(signal.SIGINT)
        _, err = launcher.communicate(timeout=60)
        assert launcher.returncode == 130, err
        assert "Traceback" not in err
        assert list_alive(nodes) == []


@pytest.mark.long
@pytest.mark.unforked
def test_ranks_end_with_their_launcher_however_it_ends(small: Path) -> None:
    with job(small.parent, "train", small.name) as (launcher, nodes):
        launcher.kill()
        launcher.wait()
        wait_until_gone(nodes)


def test_a_job_that_diverges_ends_with_5_and_says_where(small: Path) -> None:
    code, out, err = finished(small.parent, "train", small.name, "-s", "optimizer.lr=1e30", "-s", "nodes=2", "--json")
    assert code == 5, err
    assert json.loads(out)["exit_code"] == 5
    assert "diverged in round" in json.loads(out)["error"]


@pytest.mark.long
def test_after_a_thousand_rounds_both_ends_of_each_edge_have_the_same_copy(small: Path) -> None:
    """CHOCO over sockets, values in 16 bits: each node's copy of a neighbor is, bit for bit, the neighbor's own."""
    choco = "{name: choco, compression: {name: top-k, k: 20, values: bf16}, consensus_step: 0.1}"
    settings = [
        f"algorithm={choco}",
        "topology={name: ring, schedule: matchings}",
        "model=linear",
        "rounds=1000",
        "evaluate_every=1000",
        "checkpoint.every=1000",
        "transport.name=gloo",
    ]
    sets = [part for setting in settings for part in ("-s", setting)]
    code, _, err = finished(small.parent, "train", small.name, "--nproc", "4", "--out", "run", *sets)
    assert code == 0, err
    held = [load_file(small.parent / f"run/checkpoints/round-00001000/node-{node}.safetensors") for node in range(4)]
    edges = [(node, j) for node in range(4) for j in ((node + 1) % 4, (node - 1) % 4)]
    for node, j in edges:
        own, copied = held[node][f"state.mixer.copies.own.{j}"], held[j][f"state.mixer.copies.theirs.{node}"]
        assert own.numpy().tobytes() == copied.numpy().tobytes()
        assert (own - held[node]["state.x"]).norm() < 0.5 * own.norm()
