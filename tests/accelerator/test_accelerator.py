"""Every method on an accelerator: the bits of the CPU, in simulations that are resumed and in loops of the user's own.

The accelerator is a stand-in, registered with torch as a device of its own whose memory is the host's.
"""

import json
import subprocess
import sys

import pytest

from tests.accelerator.device import can_build
from tests.accelerator.programs import PROGRAMS

pytestmark = [pytest.mark.long, pytest.mark.processes]


@pytest.mark.skipif(not can_build(), reason="needs a C++ compiler and ninja")
@pytest.mark.parametrize("program", PROGRAMS)
def test_every_method_gives_the_models_of_the_cpu(program: str) -> None:
    command = [sys.executable, "-m", "tests.accelerator.programs", program]
    done = subprocess.run(command, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stderr[-2000:]
    found = json.loads(done.stdout.splitlines()[-1])
    assert len(found) > 30
    assert [name for name, is_same in found.items() if not is_same] == []


@pytest.mark.skipif(not can_build(), reason="needs a C++ compiler and ninja")
def test_streams_keep_their_state_and_checkpoints_off_the_device() -> None:
    """DDP has 10 and 20 bytes a parameter there; `streaming` had 32 with either dtype."""
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    command = [*torchrun, "-m", "tests.accelerator.device_memory"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stderr[-2000:]
    found = json.loads(done.stdout.splitlines()[-1])
    assert 12 < found["bfloat16"] <= 13
    assert 16 < found["float32"] < 18
