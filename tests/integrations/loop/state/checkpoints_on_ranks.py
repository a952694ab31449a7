"""Saves and resumes wrapped loops by torch.distributed.checkpoint; started by torchrun, with a folder as argument."""

import gc
import sys
import warnings
from collections.abc import Callable
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import Tensor, nn
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType

import decentral
from decentral.config.registry import class_of
from decentral.errors import ConfigError
from tests.integrations.loop.every_method import CASES

FOLDER = Path(sys.argv[1])


def build(arguments: dict[str, Any]) -> tuple[nn.Module, Any]:
    torch.default_generator.manual_seed(0)
    model = nn.Sequential(nn.Embedding(50, 8), nn.Linear(8, 4))
    is_plain = class_of(arguments["algorithm"].get("of", arguments["algorithm"]["name"])).replaces_optimizer
    optimizer = (torch.optim.SGD if is_plain else torch.optim.AdamW)(model.parameters(), lr=1e-2)
    return decentral.wrap(model, optimizer, **arguments)


def train(model: nn.Module, optimizer: Any, steps: range) -> Tensor:
    for step in steps:
        tokens = torch.randint(50, (8,), generator=torch.Generator().manual_seed(2 * step + decentral.rank()))
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(tokens), tokens % 4).backward()
        optimizer.step()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def collect(model: nn.Module, optimizer: Any) -> dict[str, Any]:
    return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))


def resume(model: nn.Module, optimizer: Any, folder: Path) -> None:
    state = collect(model, optimizer)
    assert decentral.state_dict(optimizer)["round"] == 0
    dcp.load(state, checkpoint_id=folder)
    options = dcp.state_dict.StateDictOptions(strict=bool(optimizer.state))  # torch's SGD may have no state
    set_state_dict(
        model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"], options=options
    )


def check_resuming(name: str, arguments: dict[str, Any], save: Callable[..., object]) -> None:
    model, optimizer = build(arguments)
    train(model, optimizer, range(4))
    save(collect(model, optimizer), checkpoint_id=FOLDER / name)
    straight = train(model, optimizer, range(4, 7))
    decentral.unwrap(model, average=False)
    model, optimizer = build(arguments)
    resume(model, optimizer, FOLDER / name)
    assert torch.equal(train(model, optimizer, range(4, 7)), straight), name
    decentral.unwrap(model, average=False)


def check_plain_state_dicts() -> None:
    """Each rank reads its own, other programs read node 0's, and equal values are written once."""
    model, optimizer = build(CASES["choco, copies by edge"])
    weights = train(model, optimizer, range(4))
    state = {"model": model.state_dict(), "algorithm": decentral.state_dict(optimizer)}
    dcp.save(state, checkpoint_id=FOLDER / "own", planner=dcp.DefaultSavePlanner())
    with decentral.evaluate_averaged(model):
        dcp.save(model.state_dict(), checkpoint_id=FOLDER / "average")
    assert dcp.FileSystemReader(FOLDER / "average").read_metadata().state_dict_metadata.keys() == state["model"].keys()
    if decentral.rank() == 0:
        dcp_to_torch_save(FOLDER / "own", FOLDER / "own.pt")
        torch.testing.assert_close(torch.load(FOLDER / "own.pt")["model"], dict(model.state_dict()), rtol=0, atol=0)
    other, other_optimizer = build(CASES["choco, copies by edge"])
    state = {"model": other.state_dict(), "algorithm": decentral.state_dict(other_optimizer)}
    dcp.load(state, checkpoint_id=FOLDER / "own")
    other_optimizer.load_state_dict(deepcopy(optimizer.state_dict()))
    decentral.load_state_dict(other_optimizer, state["algorithm"])
    assert torch.equal(train(other, other_optimizer, range(0)), weights)
    assert torch.equal(train(other, other_optimizer, range(4, 8)), train(model, optimizer, range(4, 8)))
    with pytest.raises(ConfigError, match="omit `async_checkpointer_type`"):
        dcp.async_save(state, checkpoint_id=FOLDER / "never", async_checkpointer_type=AsyncCheckpointerType.PROCESS)


def check_a_planner_that_caches_its_plans() -> None:
    """The plan of a save with equal models writes them once, so it must not serve a later one with different models."""
    model, optimizer = build(CASES["diloco"])
    planner = dcp.DefaultSavePlanner(enable_plan_caching=True)
    dcp.save(model.state_dict(), checkpoint_id=FOLDER / "equal", planner=planner)
    train(model, optimizer, range(1))
    dcp.save(model.state_dict(), checkpoint_id=FOLDER / "apart", planner=planner)
    loaded = {name: torch.zeros_like(tensor) for name, tensor in model.state_dict().items()}
    dcp.load(loaded, checkpoint_id=FOLDER / "apart")
    torch.testing.assert_close(loaded, dict(model.state_dict()), rtol=0, atol=0)
    decentral.unwrap(model, average=False)


def check_other_checkpoints() -> None:
    """One of a plain loop is a start, in place and in the midst of training; so is one of another method."""
    model, optimizer = build(CASES["diloco"])
    train(model, optimizer, range(4))
    dcp.load(model.state_dict(), checkpoint_id=FOLDER / "average")
    train(model, optimizer, range(1))
    assert decentral.state_dict(optimizer)["origin"] == 4
    with pytest.warns(UserWarning, match="restarts from the loaded weights"):
        resume(*build(CASES["diloco"]), FOLDER / "dsgd")
    resume(*build(CASES["dsgd"]), FOLDER / "plain")


decentral.init()
gc.freeze()  # each `wrap` collects garbage, and would search all modules
plain = nn.Sequential(nn.Embedding(50, 8), nn.Linear(8, 4))
dcp.save(collect(plain, torch.optim.AdamW(plain.parameters())), checkpoint_id=FOLDER / "plain")
warnings.filterwarnings("error", ".*(no gradient|algorithm restarts)")
for case, case_arguments in {**CASES, "ddp": {"algorithm": {"name": "ddp", "every": 3}}}.items():
    check_resuming(case, case_arguments, dcp.save)
check_resuming("async", CASES["diloco"], lambda *given, **named: dcp.async_save(*given, **named).result())
check_a_planner_that_caches_its_plans()
check_plain_state_dicts()
check_other_checkpoints()
print("all equal", flush=True)  # noqa: T201
