"""Emulated links: the networks that can be named, the times that are booked, and runs on real processes."""

import json
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from math import inf
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from decentral.config.loading import validate_sections
from decentral.config.networks import PRESETS, LinkTable
from decentral.errors import ConfigError
from decentral.experiment.loops.asynchronous_evaluation import AsynchronousEvaluation
from decentral.runtime.emulation import graph_pacer, paced_links
from decentral.runtime.emulation.paced_links import PAYLOAD_SHARE, PacedLink, Pacer
from decentral.runtime.launch.groups import process_groups
from decentral.runtime.launch.groups.transport_choice import read_emulated_links
from decentral.runtime.launch.rendezvous import pacers
from decentral.runtime.transport.media.shared_memory import SharedFramePool, SharedLink, memory_domain
from tests.support.combinations import for_each, for_each_row
from tests.support.mpirun import mpirun


def read(network: Any, nodes: int = 3, folder: Path = Path(), one_machine: bool = True, **more: Any) -> LinkTable:
    transport = validate_sections(transport={"emulate": network, **more}).transport
    table = read_emulated_links(transport, nodes, folder, torch.device("cpu"), one_machine)
    assert table is not None
    return table


def test_a_network_is_a_rate_a_file_or_a_mapping(tmp_path: Path) -> None:
    (tmp_path / "rates.csv").write_text("Mbit/s,a,b\na,100,5\nb,,50\n")
    assert read("10mbit", 2) == LinkTable([[1e7, inf], [inf, 1e7]], [[0, 0], [0, 0]])
    assert read("rates.csv", 2, tmp_path).rates == [[1e8, 5e6], [5e6, 5e7]]
    sites = read({"preset": "two-sites", "latencies": "40ms"}, 4)
    assert (sites.find_rate(0, 1), sites.find_rate(1, 2), sites.latencies[0][1]) == (1e9, 2e7, 0.04)


@for_each(preset=PRESETS)
def test_a_preset_limits_every_pair_of_any_job(preset: str) -> None:
    table = read(preset, 11)
    assert all(0 < table.find_rate(i, j) == table.find_rate(j, i) < inf for i in range(11) for j in range(i))


@for_each_row(
    ("network", "options", "message"),
    [
        ("two-site", {}, "did you mean 'two-sites'"),
        ("10mb", {}, "required: a bandwidth such as 100mbit"),
        ("10mbit", {"name": "shared-memory"}, "emulated links choose their own"),
        ("10mbit", {"one_machine": False}, "several hosts"),
    ],
)
def test_what_cannot_be_emulated_is_refused(network: str, options: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        read(network, **options)


def test_frames_share_the_lines_of_both_ends_but_a_heartbeat_passes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paced_links, "monotonic", lambda: 0.0)
    table, second = read({"rates": "8mbit", "latencies": "0.5s"}), round(1e6 * PAYLOAD_SHARE)
    ranks = [Pacer(node, table) for node in range(3)]

    def send(sender: int, receiver: int, nbytes: int) -> float:
        return ranks[receiver].reserve_arrival(nbytes, ranks[sender].reserve_departure(receiver, nbytes)[1])

    arrivals = [send(0, 1, second), send(0, 2, second), send(2, 1, second), send(0, 1, 64)]
    assert arrivals == pytest.approx([1.5, 2.5, 2.5, 0.5], abs=1e-3)


@pytest.mark.skipif(memory_domain() is None, reason="needs shared memory")
def test_emulated_collectives_do_not_wait_for_gloo(monkeypatch: pytest.MonkeyPatch) -> None:
    """On few cores, gloo can need longer for a small all-reduce than the emulated network does.

    Shared memory is fast enough, so no gloo group may be made.
    """
    monkeypatch.setattr(process_groups, "create_gloo_group", Mock(side_effect=AssertionError))
    store = torch.distributed.HashStore()
    transport = validate_sections(transport="gloo").transport  # the name that emulation gives the transport

    def sum_ranks(rank: int) -> float:
        pacer = Pacer(rank, read("1gbit", 2))
        builder = process_groups.GroupBuilder(
            rank, 2, store, None, transport, True, None, None, torch.device("cpu"), pacer
        )
        x = torch.tensor([rank + 1.0])
        with closing(builder.build_world_group()) as group:
            assert group.is_paced
            group.all_reduce(x, 10)
        return x.item()

    with ThreadPoolExecutor(2) as pool:
        assert [*pool.map(sum_ranks, range(2))] == [3, 3]


@pytest.mark.skipif(memory_domain() is None, reason="needs shared memory")
def test_each_frame_in_shared_memory_has_its_own_stamp_in_any_order_of_waits() -> None:
    ends = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    pool = SharedFramePool("test")
    ranks = [Mock(**{"reserve_arrival.return_value": 0.0}) for _ in ends]
    ranks[0].reserve_departure = lambda _, nbytes: (0.0, nbytes / 8)
    sender, receiver = (PacedLink(SharedLink(end, pool), 0, pacer) for end, pacer in zip(ends, ranks, strict=True))
    sizes = [300, 0, 100, 200]
    finishes = []
    for size in sizes:
        sender.start_exchange(pool.acquire(size) if size else None, 0, True)
        finishes.append(receiver.start_exchange(None, size, True))
    for index in (2, 3, 0):
        assert len(finishes[index](5)) == sizes[index]
        ranks[1].reserve_arrival.assert_called_with(sizes[index], sizes[index] / 8)
    for each in (sender, receiver, pool):
        each.close()


def test_statistics_of_an_evaluation_are_not_delayed() -> None:
    pacer = Pacer(0, read("1mbit"))
    delays = []

    def gather(reports: dict[int, list[float]]) -> list[list[float]]:
        delays.append(pacer.compute_message_s(0, 1, 1000))
        return [*reports.values()]

    AsynchronousEvaluation(Mock(driver=Mock(gather=gather)), {}, Mock(), pacer).gather_moment({})
    assert delays == [0]
    assert pacer.compute_message_s(0, 1, 1000) > 0


@pytest.mark.long
@pytest.mark.processes
def test_methods_and_ddp_get_the_same_models_and_tables_say_that_links_are_emulated(tmp_path: Path) -> None:
    def compare(name: str, *options: str) -> tuple[Any, str]:
        rivals = ["ddp", "{name: ddp, compression: low-rank}", "allreduce", "sa-srrw", "ef21"]
        settings = ["nodes=3", "rounds=6", "seeds=[0]", "compare=[]", "transport.name=gloo", "optimizer={lr: 0.1}"]
        settings.append(f"baselines=[{', '.join(f'{{algorithm: {rival}}}' for rival in rivals)}]")
        command = [sys.executable, "-m", "decentral", "speedup", "quickstart", "--out", str(tmp_path / name), *options]
        done = subprocess.run([*command, *(f"--set={each}" for each in settings)], capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        runs = sorted((tmp_path / name).glob("*/seed-0/metrics.jsonl"))
        return [json.loads(run.read_text().splitlines()[-1])["test_loss"] for run in runs], done.stdout

    (free, _), (paced, table) = compare("free"), compare("paced", "--emulate", "home-lines")
    assert len(free) == 6
    assert paced == pytest.approx(free, rel=1e-5)
    assert "emulated links: 3 hosts, uplinks of 20 to 50 Mbit/s, links of 15 ms one way" in table
    assert "Emulated links" in (tmp_path / "paced" / "report.html").read_text()


def test_ranks_share_the_edges_of_a_graph_and_leave_no_file(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(graph_pacer, "monotonic", lambda: 1.0)
    monkeypatch.setattr(pacers, "gettempdir", lambda: str(tmp_path))
    bridge = {"between": [1, 2], "rate_bit_s": "8mbit", "latency_s": "0.5s"}
    table, second = read({"network": "path", "links": [bridge]}, 4), round(1e6 * PAYLOAD_SHARE)
    store = torch.distributed.HashStore()
    ranks = [pacers.build_pacer(rank, table, store, 4) for rank in range(4)]
    assert not [*tmp_path.iterdir()]

    def send(sender: int, receiver: int, nbytes: int) -> float:
        return ranks[receiver].reserve_arrival(nbytes, ranks[sender].reserve_departure(receiver, nbytes)[1]) - 1

    arrivals = [send(0, 3, second), send(1, 2, second), send(3, 0, second), send(0, 2, 64), send(0, 1, second)]
    assert arrivals == pytest.approx([1.5, 2.5, 1.5, 0.5, 0], abs=1e-3)
    assert max(rank.reserve_sum(range(4), second) for rank in ranks) == pytest.approx(3, rel=0.01), "behind two frames"
    assert ranks[0].compute_gather_s(range(4), second) == pytest.approx(2.5)
    assert ranks[0].compute_broadcast_s(range(4), second) == pytest.approx(1.5)


@pytest.mark.long
@pytest.mark.processes
def test_under_mpirun_no_method_is_faster_than_the_graphs_only_bridge_allows(tmp_path: Path) -> None:
    links = [{"between": [0, 2], "rate_bit_s": "0.25mbit"}]
    rivals = ["ddp", {"name": "ddp", "compression": "low-rank"}, "allreduce", "ef21", "scaffold"]
    experiment = {
        **{"nodes": 4, "rounds": 3, "diagnostics": [], "data": "digits", "model": {"name": "mlp", "hidden": [32]}},
        **{"algorithm": "dsgd", "topology": {"name": "edges", "edges": [[1, 0], [0, 2], [2, 3]]}},
        "baselines": [{"algorithm": rival} for rival in rivals],
        "transport": {"emulate": {"network": "graph", "links": links}},
    }
    (tmp_path / "bridge.yaml").write_text(json.dumps(experiment))
    done = mpirun(4, tmp_path, "-m", "decentral", "speedup", "bridge.yaml", "--json")
    assert done.returncode == 0, done.stderr
    compared = json.loads(done.stdout)
    assert (compared["links"]["kind"], compared["links"]["network"]) == ("emulated", "graph")
    model_s = 2410 * 32 / 0.25e6
    # Models that must cross the bridge in three steps: PowerSGD compresses from its third step on, and EF21 all.
    crossings = {"dsgd": 3, "tree-allreduce": 1.5, "ddp": 2, "allreduce": 3, "ef21": 0.03, "scaffold": 2}
    assert [method["algorithm"] for method in compared["methods"]] == [*crossings]
    for method in compared["methods"]:
        assert method["seconds"] > crossings[method["algorithm"]] * model_s, method["name"]
