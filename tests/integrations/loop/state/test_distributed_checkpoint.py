"""torch.distributed.checkpoint keeps one copy of each tensor, from any rank, and so could mix ranks' Adam moments."""

import os
import subprocess
import sys
import warnings
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict

from decentral.integrations.loop.session import Session
from tests.integrations.loop.every_method import CASES, Loop


def test_the_step_that_creates_the_optimizers_state_is_no_round(session: Session) -> None:
    model = torch.nn.Linear(2, 1)
    model, optimizer = session.wrap(model, torch.optim.AdamW(model.parameters()), algorithm="diloco")
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        _, state = get_state_dict(model, optimizer)
    assert state["state"]
    assert session.find_wrapped(model).replica.round == 0
    assert optimizer.state_dict()["param_groups"][0].keys() == {"params", *optimizer.defaults}


@pytest.mark.parametrize("option", ["full_state_dict", "flatten_optimizer_state_dict"])
def test_a_full_or_flat_state_has_only_the_keys_of_a_plain_optimizer(option: str, session: Session) -> None:
    """A full state is one rank's for all, and a flat one fails to load into an optimizer that lacks a key."""
    model = torch.nn.Linear(2, 1)
    options = StateDictOptions(**{option: True})
    _, plain = get_state_dict(model, torch.optim.AdamW(model.parameters()), options=options)
    model, optimizer = session.wrap(model, torch.optim.AdamW(model.parameters()), algorithm="diloco")
    _, state = get_state_dict(model, optimizer, options=options)
    assert state.keys() == plain.keys()
    assert state.get("param_groups") == plain.get("param_groups")


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_the_algorithms_state_is_saved_with_the_optimizers(session: Session, tmp_path: Path) -> None:
    straight, resumed = (Loop.start(session, CASES["diloco"]) for _ in range(2))
    straight.train(range(4))
    dcp.save({"model": straight.model, "optimizer": straight.optimizer}, checkpoint_id=tmp_path, no_dist=True)
    dcp.load({"model": resumed.model, "optimizer": resumed.optimizer}, checkpoint_id=tmp_path, no_dist=True)
    assert torch.equal(resumed.train(range(4, 8)), straight.train(range(4, 8)))


@pytest.mark.processes
@pytest.mark.long
def test_every_method_resumes_on_ranks(tmp_path: Path) -> None:
    script = ["-m", "tests.integrations.loop.state.checkpoints_on_ranks", str(tmp_path)]
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2", *script]
    root, environment = Path(__file__).parents[4], os.environ | {"OMP_NUM_THREADS": "1"}
    done = subprocess.run(command, cwd=root, env=environment, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("all equal") == 2
