"""No shipped situation has a spike, when its method trains its model on real processes with `survive`."""

from pathlib import Path

import pytest
import yaml

from tests.cli.conftest import Command
from tests.cli.conftest import decentral as decentral
from tests.cli.signal_handlers import restore_process as restore_process

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(300)]

SITUATIONS = sorted((Path(__file__).parents[3] / "launch" / "experiments" / "situations").glob("situation_*.yaml"))
TRAINING = ("data", "partition", "model", "optimizer", "batch_size")
DISTINCT = {str([*map(yaml.safe_load(file.read_text()).get, TRAINING)]): file for file in SITUATIONS}
"""Situations that differ only in their network are the same on one machine."""


@pytest.mark.parametrize("file", DISTINCT.values(), ids=lambda file: file.stem)
def test_no_step_is_refused(file: Path, decentral: Command) -> None:
    overrides = ("transport.survive=true", "nodes=4", "clock=null", "compare=[]", "baselines=[]", "tune=null")
    overrides += ("rounds=300", "evaluate_every=150")  # the warm-up, and then the whole decay of the rate
    done = decentral("train", str(file), *(word for override in overrides for word in ("-s", override)))
    if done.code == 2 and "apt install" in done.err:
        pytest.skip(done.line)
    assert done.code == 0, done.err
    assert "nothing like it" not in done.err
