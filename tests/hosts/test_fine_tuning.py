"""A reader types the commands of the guide to fine-tuning, with a small model and for a shorter time."""

import os
import re
import shutil
import sys
from pathlib import Path

import pytest

from tests.docs.pages import ROOT, blocks
from tests.docs.shell import copy_checkout, type_commands
from tests.hosts.small_gpt2 import save_small_gpt2

pytestmark = [pytest.mark.long, pytest.mark.processes]
PAGE = ROOT / "docs" / "guides" / "language-model.md"


@pytest.mark.skipif(os.geteuid() != 0, reason="the network lab needs root")
@pytest.mark.usefixtures("imported_trainers")
def test_two_hosts_outlive_the_first_and_the_result_loads(tmp_path: Path) -> None:
    copy_checkout(tmp_path)
    script = next(text for text in blocks(PAGE, "python") if "# finetune.py" in text)
    (tmp_path / "finetune.py").write_text(script.replace("seconds=90", "seconds=5"))
    commands = next(text for text in blocks(PAGE, "sh") if "netlab" in text)
    fetch, *rest = commands.replace("sudo ", "").replace(".venv", sys.prefix).splitlines()
    if type_commands(fetch, tmp_path).returncode:
        pytest.skip("distilgpt2 cannot be fetched")
    shutil.rmtree(tmp_path / "distilgpt2")
    save_small_gpt2(tmp_path / "distilgpt2")
    done = type_commands("\n".join(rest), tmp_path)
    assert done.returncode == 0, done.stdout[-3000:]
    losses = {host: (float(a), float(b)) for host, a, b in re.findall(r"host (\d): .* (\S+) to (\S+)", done.stdout)}
    assert losses.keys() == {"1", "2"}
    assert losses["1"] == losses["2"]
    assert losses["1"][1] < losses["1"][0] - 0.2
    assert re.search("'generated_text': .A class can", done.stdout)
