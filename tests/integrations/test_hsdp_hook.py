"""`register_hsdp_hook`, over gloo. The cases stand in `hsdp_hook_cases.py`, and `make test-newest` runs them."""

from pathlib import Path

import pytest
from torch import nn
from torch.distributed.fsdp import FSDPModule

import decentral
from decentral.errors import ConfigError, MissingEnvironmentError
from tests.integrations.tree_hook_ranks import assert_clean_job


@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.skipif(not hasattr(FSDPModule, "set_custom_all_reduce"), reason="it needs torch 2.16")
def test_each_case(tmp_path: Path) -> None:
    assert_clean_job(tmp_path, "hsdp_hook_cases")


def test_an_older_torch_is_shown_the_lines_for_wrap(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(FSDPModule, "set_custom_all_reduce", raising=False)
    with pytest.raises(MissingEnvironmentError, match=r"install torch 2\.16") as refusal:
        decentral.register_hsdp_hook(nn.Linear(1, 1), "ring", 2)
    assert str(refusal.value).split("`")[3::2] == [
        'decentral.init(ranks_per_node="host")',
        "fully_shard(module, mesh=decentral.node_mesh())",
        'model, optimizer = decentral.wrap(model, optimizer, algorithm={"name": "tree-allreduce", "bits": 2}, '
        'topology="ring")',
    ]


def test_the_first_argument_is_the_model() -> None:
    with pytest.raises(ConfigError, match=r"^found a str as the model"):
        decentral.register_hsdp_hook("ring")
