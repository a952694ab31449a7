"""A save and a load without a planner still go through all the methods that the patch replaces."""

from collections.abc import Callable
from inspect import unwrap
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType

from decentral.patches import checkpoint_planners
from decentral.patches.checkpoint_planners import PlannerExtensions, disable_plan_caching, install_extensions

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")


@pytest.fixture
def planners(monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """The planner of each extension that has run. Afterwards torch's classes are as they were."""

    def record(name: str) -> Callable[..., Any]:
        def extension(seen: dict[str, Any], original: Any, planner: Any, /, *arguments: Any, **keywords: Any) -> Any:
            seen[name] = planner
            if name == "save_in_other_process":
                raise NotImplementedError
            return original(planner, *arguments, **keywords)

        return extension

    extensions = PlannerExtensions(*map(record, PlannerExtensions._fields))
    for kind, name in checkpoint_planners._list_methods(extensions):
        monkeypatch.setattr(kind, name, unwrap(getattr(kind, name)))
    monkeypatch.setattr(checkpoint_planners, "_is_extended", False)
    seen: dict[str, Any] = {}
    install_extensions(extensions, lambda: seen)
    return seen


def test_each_extension_runs(planners: dict[str, Any], tmp_path: Path) -> None:
    state = {"outer": {"inner": torch.ones(1)}}
    dcp.save(state, checkpoint_id=tmp_path / "first")
    dcp.load(state, checkpoint_id=tmp_path / "first")
    with pytest.raises(NotImplementedError):
        dcp.async_save(state, checkpoint_id=tmp_path / "second", async_checkpointer_type=AsyncCheckpointerType.PROCESS)
    assert set(planners) == set(PlannerExtensions._fields)
    for planner in (planners["set_up_saving"], planners["plan_reads"]):
        assert planner.flatten_state_dict
        assert planner.mappings == {"outer.inner": ("outer", "inner")}
        assert list(planner.state_dict) == ["outer.inner"]
    assert planners["plan_reads"].original_state_dict.keys() == state.keys()


def test_plan_caching_can_be_turned_off_later() -> None:
    planner = dcp.DefaultSavePlanner(enable_plan_caching=True)
    disable_plan_caching(planner)
    assert vars(planner) == vars(dcp.DefaultSavePlanner(enable_plan_caching=False))
    del planner._enable_plan_caching
    with pytest.warns(UserWarning, match="may mix up the nodes"):
        disable_plan_caching(planner)
