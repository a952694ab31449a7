"""`decentral compare` on scripts that build their own DistributedDataParallel, with the hook and without."""

import json
import os
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from decentral.experiment.script_comparison.advice import Advice
from decentral.experiment.script_comparison.running import run_command
from decentral.integrations.loop.arguments.overrides import MEASUREMENT, Overrides
from decentral.integrations.loop.measurement.step_log import Measurement
from tests.cli.conftest import Command, decentral  # noqa: F401

pytestmark = [pytest.mark.unforked, pytest.mark.timeout(300)]

SCRIPT = """\
import os, sys
import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

if "init" in sys.argv:
    import decentral
    decentral.init()
else:
    dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
model = ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
if "hook" in sys.argv:
    import decentral
    model.register_comm_hook(decentral.TreeState(bits=2), decentral.tree_hook)
if "fp16" in sys.argv:
    model.register_comm_hook(None, fp16_compress_hook)
if "compile" in sys.argv:
    model = torch.compile(model, backend="eager")
for step in range(4 if "short" in sys.argv else 10**6):
    with ddp.no_sync():
        model(torch.randn(4, 64)).sum().backward()
    model(torch.randn(4, 64)).sum().backward()
    model.zero_grad()
    if dist.get_rank() == 0:
        print("step", step, "hook", ddp._get_ddp_logging_data().get("comm_hook"))
"""
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "train.py"]


@pytest.fixture(autouse=True)
def _script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(SCRIPT)


def read_last_step(variant: str) -> str:
    (log,) = Path("out").glob(f"*{variant}*/0/output.log")
    return [line for line in log.read_text().splitlines() if line.startswith("step")][-1]


@pytest.mark.processes
@pytest.mark.long_except("plain")
@pytest.mark.parametrize("kind", ["plain", "fp16", "compile", "init"])
def test_an_unchanged_script_gets_its_ratio_after_ten_steps(kind: str, decentral: Command) -> None:  # noqa: F811
    done = decentral("compare", "--out", "out", "--json", "--", *TORCHRUN, kind)
    assert done.code == 0, done.err
    advice = json.loads(done.out)
    assert advice.keys() == {"bits", "ratio", "speedup", "ranks_per_node", "is_on_subgroup", "line"}
    assert not advice["is_on_subgroup"]
    assert advice["speedup"] > 0
    assert read_last_step("script") == "step 9 hook tree_hook"


def test_a_rank_writes_into_the_folder_of_its_own_host(monkeypatch: pytest.MonkeyPatch) -> None:
    """With a `decentral compare` on each host, each looks for the logs in its own folder."""
    of_first = json.dumps({MEASUREMENT: Measurement("first", steps=5).to_json()})
    ranks = SimpleNamespace(broadcast_text=lambda *_: of_first)
    assert Overrides.of_job(ranks).measurement == Measurement("first", steps=5)
    monkeypatch.setenv(MEASUREMENT, Measurement("second", steps=9).to_json())
    assert Overrides.of_job(ranks).measurement == Measurement("second", steps=5)


def test_the_line_names_the_group_of_a_ddp_on_a_subgroup() -> None:
    """Without it, the hook averages over all ranks, also those that hold other parts of the model."""
    assert "(bits=2, process_group=model.process_group)" in Advice(2, 5.0, 3.0, None, is_on_subgroup=True).describe()


def test_the_line_is_advised_only_if_it_pays() -> None:
    assert "Keep DDP" in Advice(16, 0.1, 1.01, None, is_on_subgroup=False).describe()
    text = Advice(0.5, 23.4, 19.0, 8, is_on_subgroup=False).describe()
    assert "ratio is 23." in text
    assert (
        "\n    model.register_comm_hook(decentral.TreeState(bits=0.5, ranks_per_node=8), decentral.tree_hook)\n" in text
    )


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("start", ["torch", "init"])
def test_a_script_with_the_hook_is_compared_with_plain_ddp(start: str, decentral: Command) -> None:  # noqa: F811
    done = decentral("compare", "--out", "out", "--repetitions", "1", "--steps", "8", "--", *TORCHRUN, "hook", start)
    assert done.code == 0, done.err
    assert "script" in done.out
    record = json.loads(Path("out/script-comparison.json").read_text())
    assert record["baseline"] == "ddp"
    script, ddp = record["variants"]
    assert (script["method"], ddp["method"]) == ("tree_hook(bits=2)", "DDP()")
    assert ddp["runs"][0]["step_bytes"] == 4 * 65 * 64
    assert 8 < ddp["runs"][0]["step_bytes"] / script["runs"][0]["step_bytes"] < 16
    assert (read_last_step("script"), read_last_step("ddp")) == ("step 7 hook tree_hook", "step 7 hook None")


@pytest.mark.long
@pytest.mark.processes
def test_variants_replace_the_hook_or_are_refused(decentral: Command) -> None:  # noqa: F811
    variants = ["--variant=script", "--variant=few={name: tree-allreduce, bits: 8}", "--variant=dsgd"]
    done = decentral("compare", "--out", "out", "--repetitions=1", "--seconds=0.5", *variants, "--", *TORCHRUN, "fp16")
    assert done.code == 0, done.err
    script, few, gossip = json.loads(Path("out/script-comparison.json").read_text())["variants"]
    assert (script["method"], few["method"]) == ("DDP(hook=fp16_compress_hook)", "tree_hook(bits=8)")
    assert read_last_step("script").endswith("fp16_compress_hook")
    assert "let the script call decentral.wrap" in gossip["error"]


@pytest.mark.long
@pytest.mark.processes
def test_a_script_that_ends_too_soon_is_told_so(decentral: Command) -> None:  # noqa: F811
    done = decentral("compare", "--out", "out", "--", *TORCHRUN, "short")
    assert done.code == 2
    assert "ended before its ratio was measured" in done.err


@pytest.mark.processes
def test_the_sitecustomize_of_the_user_still_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("own").mkdir()
    Path("own/sitecustomize.py").write_text("print('own file')")
    monkeypatch.setenv("PYTHONPATH", os.fspath(tmp_path / "own"))
    program = "import sys; print(sys.modules['sitecustomize'].__file__, 'torch' in sys.modules)"
    assert run_command([sys.executable, "-c", program], {}, tmp_path, None).error is None
    own, ours = Path("output.log").read_text().splitlines()
    assert own == "own file"
    assert ours.endswith("measurement/site/sitecustomize.py False")
