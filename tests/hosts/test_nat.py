"""A host behind NAT in a job over gloo: that fails with the cause, and trains over the manual's private network."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.pages import ROOT, blocks
from tests.hosts.hosts import Hosts
from tests.hosts.jobs import PATIENCE_S, TRAIN, VARIABLES, CreateHosts, finish, ring, write_job

pytestmark = [pytest.mark.long, pytest.mark.processes]
PAGE = ROOT / "docs" / "guides" / "clusters.md"
HIDDEN, ROUTER = 1, 3


def require(*programs: str) -> None:
    if missing := [name for name in programs if shutil.which(name) is None]:
        pytest.skip(f"needs {', '.join(missing)}")


def test_all_end_and_both_ends_name_the_addresses_and_the_cause(create_hosts: CreateHosts) -> None:
    require("nft")
    hosts = create_hosts(4)
    write_job(hosts, ring(3), nodes=3, transport={"connect_timeout_s": 15})
    address = hosts.hide_behind_nat(HIDDEN, ROUTER)
    commands = hosts.start_ranks(TRAIN, range(3), **VARIABLES)
    assert [command.wait(PATIENCE_S) for command in commands] == [4, 4, 4]
    lines = [command.output.splitlines()[-1] for command in commands]
    assert all(address in line and "10.77.0." in line and "NAT" in line for line in lines), lines
    assert any("Network is unreachable" in line for line in lines), lines


def write_configurations(hosts: Hosts) -> None:
    """Fill in the manual's file for each host; nobody has an endpoint of the one behind NAT."""
    page = next(text for text in blocks(PAGE, "ini") if "[Interface]" in text)
    interface, peer = page.split("\n\n")
    keys = [subprocess.check_output(["wg", "genkey"], text=True).strip() for _ in range(3)]
    for host in range(3):
        parts = [interface.replace("10.8.0.2", f"10.8.0.{host + 1}").replace("...", keys[host])]
        for other in {*range(3)} - {host}:
            public = subprocess.check_output(["wg", "pubkey"], input=keys[other], text=True).strip()
            part = peer.replace("10.8.0.1", f"10.8.0.{other + 1}").replace("...", public)
            part = part.replace("first.example.org", hosts.get_address(other))
            parts.append(re.sub("Endpoint.*", "", part) if other == HIDDEN else part)
        (hosts.get_disk(host) / "wg0.conf").write_text("\n".join(parts))


def test_the_private_network_of_the_manual_leads_through_it(create_hosts: CreateHosts) -> None:
    require("nft", "wg-quick", "wireguard-go")
    hosts = create_hosts(4)
    hosts.hide_behind_nat(HIDDEN, ROUTER)
    write_configurations(hosts)
    hosts.write("ring.yaml", next(text for text in blocks(PAGE, "yaml") if text.startswith("# ring.yaml")))
    typed = next(text for text in blocks(PAGE, "sh") if "wg-quick" in text).replace("sudo ", "")
    boot = f"PATH={Path(sys.executable).parent}:$PATH; mount -t tmpfs run /run; mount --bind . /etc/wireguard\n"
    commands = [hosts.start(host, ["bash", "-ec", boot + typed.replace("RANK=1", f"RANK={host}")]) for host in range(3)]
    finish(hosts, commands)
    assert "linked to nodes 1, 2 (gloo), over network interface wg0" in commands[0].output
