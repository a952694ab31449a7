"""`decentral doctor` on the hosts of a job: where they differ, and how fast they reach each other."""

import json
import re
import subprocess
import sys
from typing import Any

import pytest

from decentral.runtime.launch.checks.job_doctor import _check_clocks, _check_file_limits, _check_versions
from decentral.runtime.transport.probes import ALL_PAIRS, choose_pairs
from tests.launch.conftest import netlab


def rank(host: str, **more: Any) -> dict[str, Any]:
    versions = {"torch": "2.13.0", "python": "3.11.7"}
    return {"host": host, "versions": versions, "clock_ahead_s": 0.0, "open_files": 65_536} | more


def test_what_differs_between_hosts_is_named_with_them() -> None:
    old = {"torch": "2.8.0", "python": "3.11.7"}
    found = _check_versions([rank("a"), rank("b", versions=old), rank("b", versions=old)])
    assert (found.verdict, found.text) == (
        "missing", "torch: 2.13.0 on a, 2.8.0 on b; install the same version on all hosts",
    )  # fmt: skip
    found = _check_clocks([rank("a"), rank("b", clock_ahead_s=-7.4)])
    assert (found.verdict, found.text[:39]) == ("missing", "the clock of b differs by 7 s, so times")
    assert _check_file_limits([rank("a"), *[rank("b", open_files=1024)] * 200]).verdict == "missing"
    alike = [rank("a"), rank("b", open_files=1024)]
    assert {find(alike).verdict for find in (_check_versions, _check_clocks, _check_file_limits)} == {"ok"}


def test_all_pairs_of_few_hosts_are_measured_and_some_of_many() -> None:
    assert len(choose_pairs(ALL_PAIRS)) == ALL_PAIRS * (ALL_PAIRS - 1) // 2
    many = choose_pairs(1000)
    assert len(many) == 10_000
    assert {host for pair in many for host in pair} == {*range(1000)}


@pytest.mark.long
@pytest.mark.processes
def test_ranks_of_one_host_give_one_page() -> None:
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    done = subprocess.run(
        [*torchrun, "-m", "decentral", "doctor", "--json"], capture_output=True, text=True, timeout=200
    )
    findings = json.loads(done.stdout)["findings"]
    assert [one["topic"] for one in findings][:5] == ["hosts", "versions", "clocks", "limits", "python"]
    assert "(2 of 2 ranks, " in findings[0]["text"]


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("machine")
def test_links_between_hosts_are_measured() -> None:
    done = netlab("run", "--hosts", "3", "--rate", "100mbit", "--debian", "--", "decentral", "doctor", seconds=200)
    assert done.returncode == 0, done.stderr
    rates = re.findall(r"ok +link +(host\d-host\d): (\d+) Mbit/s, round trip \d+\.\d\d ms", done.stdout)
    assert [pair for pair, _ in rates] == ["host0-host1", "host0-host2", "host1-host2"]
    assert all(60 < int(rate) < 105 for _, rate in rates)


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("machine")
def test_hosts_that_do_not_reach_each_other_are_named() -> None:
    """Both listen on docker0, which leads to no other host."""
    wrong = ("--env", "GLOO_SOCKET_IFNAME=docker0")
    done = netlab("run", "--hosts", "2", "--debian", *wrong, "--", "decentral", "doctor", seconds=200)
    assert done.returncode == 3, done.stderr
    assert re.search(
        r"broken +link +host0-host1: host0 cannot reach 172\.17\.0\.1 .*; host1 cannot .*; for gloo open all TCP",
        done.stdout,
    )
    assert "link broken, but every run needs this" in done.stderr
