"""Three sites, each with its own disk and table, type the commands of the manual."""

import re
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from decentral import load_encoding
from tests.data.site_tables import draw_sites, write_rows
from tests.docs.pages import ROOT, blocks
from tests.hosts.hosts import Command, Hosts

pytestmark = [pytest.mark.long, pytest.mark.processes]
PAGE = ROOT / "docs" / "guides" / "sites.md"


@pytest.fixture
def sites(create_hosts: Callable[[int], Hosts]) -> Hosts:
    hosts = create_hosts(3)
    hosts.write("own.yaml", next(text for text in blocks(PAGE, "yaml") if text.startswith("# own.yaml")))
    for host, rows in enumerate(draw_sites()):
        write_rows(hosts.get_disk(host) / "table.csv", rows, ",;\t"[host])
    return hosts


def type_at_each(hosts: Hosts, select: str = "") -> list[Command]:
    """Type those of the manual's commands for a site that contain a word."""
    lines = next(text for text in blocks(PAGE, "sh") if "FIRST_HOST" in text).splitlines()
    script = "\n".join(line for line in lines if select in line).replace("FIRST_HOST", hosts.get_address(0))
    script = f"PATH={Path(sys.executable).parent}:$PATH\n{script}"
    return [hosts.start(host, ["bash", "-ec", script.replace("RANK=0", f"RANK={host}")]) for host in range(3)]


def test_sites_on_a_path_train_by_the_manual(sites: Hosts) -> None:
    sites.block(1, 2)
    commands = type_at_each(sites)
    assert [command.wait(500) for command in commands] == [0, 0, 0]
    first = sites.get_disk(0) / "model.safetensors"
    for host, command in enumerate(commands):
        assert len(re.findall(r"\n2 +16 +4 +[\d.]+% +[\d.]+% \(", command.output)) == 2  # by train and report
        exported = sites.get_disk(host) / first.name
        torch.testing.assert_close(load_file(exported), load_file(first), rtol=0, atol=0)
        assert load_encoding(exported).columns == load_encoding(first).columns
        assert load_encoding(exported).classes == ["ill", "odd", "well"]


def test_a_site_without_its_file_ends_all_with_one_line(sites: Hosts) -> None:
    (sites.get_disk(2) / "table.csv").unlink()
    commands = type_at_each(sites, " train ")
    assert [command.wait(500) for command in commands] == [2, 2, 2]
    for command, text in zip(commands, ["node 2 has no file table.csv"] * 2 + ["table.csv: no such file"], strict=True):
        assert [text in line for line in command.output.splitlines()] == [True]
