"""Gossip in the loops of transformers, trl, Lightning and accelerate, on real processes."""

import json
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.integrations.loop.launchers import SUPERVISE, run
from tests.integrations.trainers.ranks import TORCHRUN, start, trainer_takes_fsdp2
from tests.integrations.trainers.trainer_server import imported_trainers as imported_trainers
from tests.integrations.trainers.trainer_server import trainer_server as trainer_server
from tests.support.ports import find_port

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]


def test_the_trainer_of_transformers_on_nodes_of_one_rank_and_of_two(tmp_path: Path) -> None:
    assert "Warning: the optimizer's state" not in start("quick_cases", tmp_path)


@pytest.mark.long
@pytest.mark.usefixtures("imported_trainers")
def test_the_trainers_of_transformers_and_trl_in_more_cases(tmp_path: Path) -> None:
    pytest.importorskip("trl")
    told = start("transformers_cases", tmp_path)
    assert (
        told.count("all nodes start from the averaged model of out/checkpoint-4, since node 0 found a checkpoint") == 1
    )


@pytest.mark.long
@pytest.mark.timeout(800)
@pytest.mark.usefixtures("imported_trainers")
def test_the_trainer_saves_and_resumes_as_under_ddp(tmp_path: Path) -> None:
    start("habit_cases", tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("package", ["lightning", "fabric", "accelerate"])
@pytest.mark.usefixtures("imported_trainers")
def test_gossip_in_the_loop_of(package: str, tmp_path: Path) -> None:
    pytest.importorskip("lightning" if package == "fabric" else package)
    start(f"{package}_cases", tmp_path)


@pytest.mark.long
@pytest.mark.usefixtures("imported_trainers")
def test_all_trainers_on_nodes_of_two_ranks(tmp_path: Path) -> None:
    pytest.importorskip("lightning")
    told = start("node_cases", tmp_path)
    notice = "all nodes start from the averaged model of out/checkpoint-4, since node 1 has no intact"
    assert told.count(notice) == (2 if trainer_takes_fsdp2() else 1)  # with copies, and with shards


SURVIVING = """
import json, os, signal, sys, time
from pathlib import Path

import decentral
from transformers import TrainerCallback

sys.path.insert(0, {root!r})
from tests.integrations.trainers.fsdp_stand_in import allow_fsdp_on_cpu
from tests.integrations.trainers.tiny_models import build_trainer

has_shards = {has_shards}
decentral.init({{"survive": True}}, ranks_per_node=int(sys.argv[3]))
rank, waits = int(os.environ["RANK"]), sys.argv[2] == "1"
is_first = not Path(f"started-{{rank}}").exists()
Path(f"started-{{rank}}").touch()


class Dying(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if rank == 0 and is_first and state.global_step >= 15:
            os.kill(os.getpid(), signal.SIGKILL)
        if not is_first:
            Path("returned").touch()
        time.sleep(0.5 if waits and state.global_step >= 15 and not Path("returned").exists() else 0.01)


every = dict(eval_strategy="steps", eval_steps=50, save_strategy="steps", save_steps=50)
every |= dict(per_device_train_batch_size=8, learning_rate=0.02)
every |= {{"fsdp": True}} if has_shards else {{}}
with allow_fsdp_on_cpu():
    trainer = build_trainer({{"algorithm": sys.argv[1], "topology": "complete"}}, max_steps=100, **every)
trainer.add_callback(Dying())
trainer.train()
Path(f"result-{{rank}}").write_text(json.dumps([trainer.state.global_step, trainer.evaluate()["eval_loss"]]))
trainer.save_model("final")
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("algorithm", "restarts", "nodes", "ranks"),
    [
        *[("streaming", 0, 3, 1), ("streaming", 1, 3, 1), ("dsgd", 1, 3, 1), ("tree-allreduce", 1, 3, 1)],
        *[("streaming", 0, 2, 2), ("streaming", 1, 2, 2), ("tree-allreduce", 1, 2, 2)],
    ],
)
@pytest.mark.usefixtures("imported_trainers")
def test_the_trainer_outlives_its_first_rank(
    algorithm: str, restarts: int, nodes: int, ranks: int, tmp_path: Path
) -> None:
    """Nodes of two ranks have shards, or copies under an older Trainer."""
    has_shards = ranks > 1 and trainer_takes_fsdp2()
    (tmp_path / "train.py").write_text(SURVIVING.format(root=str(Path(__file__).parents[3]), has_shards=has_shards))
    supervise = sys.executable, *SUPERVISE, "--nproc", nodes * ranks, "--restarts", restarts
    code, log = run(tmp_path, *supervise, "train.py", algorithm, restarts, ranks)
    if algorithm == "tree-allreduce" and ranks > 1 and not has_shards:
        assert (code, "hold copies of parameters" in log) == (2, True), log
        return
    assert code == 0, log
    results = [path.read_text() for path in tmp_path.glob("result-*")]
    assert len(results) == (nodes - 1 + restarts) * ranks
    ((step, loss),) = map(json.loads, {*results})
    assert step == 100
    assert loss < 2
    assert all((tmp_path / folder / "model.safetensors").exists() for folder in ("final", "out/checkpoint-100"))


RESUMING = """
import json, sys
from pathlib import Path

import decentral, torch
from transformers import TrainerCallback

sys.path.insert(0, {root!r})
from tests.integrations.trainers.tiny_models import build_trainer

decentral.init({{"survive": sys.argv[2] == "True"}})
rates = {{}}


class Recording(TrainerCallback):
    def on_step_begin(self, args, state, control, lr_scheduler, **_):
        if resumes and not rates:
            torch.save(trainer.model.state_dict(), f"{{name}}.pt")
        rates[state.global_step] = lr_scheduler.get_last_lr()[0]


resumes = Path("first-0").exists()
checkpoint = "out/checkpoint-20" if resumes and decentral.rank() == 1 else None
name = f"{{'second' if resumes else 'first'}}-{{decentral.rank()}}"
saving = dict(save_strategy="no" if resumes else "steps", save_steps=20)
trainer = build_trainer({{"algorithm": sys.argv[1]}}, max_steps=40, **saving)
trainer.add_callback(Recording())
trainer.train(resume_from_checkpoint=checkpoint)
Path(name).write_text(json.dumps([*rates.items()]))
"""


@pytest.mark.long
@pytest.mark.parametrize(("algorithm", "survive"), [("dsgd", True), ("streaming", False)])
@pytest.mark.usefixtures("imported_trainers")
def test_a_trainer_without_a_checkpoint_starts_from_that_of_another_node(
    algorithm: str, survive: bool, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(RESUMING.format(root=str(Path(__file__).parents[3])))
    for _ in range(2):
        code, log = run(tmp_path, sys.executable, *SUPERVISE, "--nproc", 2, "train.py", algorithm, survive)
        assert code == 0, log
    assert "node 0 has no checkpoint, and starts at step 20 with the model of node 1" in log
    first_rates = dict(pair for rank in (0, 1) for pair in json.loads((tmp_path / f"first-{rank}").read_text()))
    rates = json.loads((tmp_path / "second-0").read_text())
    saved, begun = load_file(tmp_path / "out/checkpoint-20/model.safetensors"), torch.load(tmp_path / "second-0.pt")
    assert all(torch.equal(begun[name], tensor) for name, tensor in saved.items())
    assert rates[0] == [20, pytest.approx(first_rates[20], rel=0.1)]


FITTING_TWICE = """
import sys
sys.path.insert(0, {root!r})
import lightning, torch
from decentral.integrations.lightning import GossipStrategy
from tests.integrations.trainers.lightning_cases import INPUTS, QUIET, Regression

for _ in range(2):
    strategy = GossipStrategy(algorithm="streaming", topology="auto", buffers="average", ranks_per_node=1)
    trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy=strategy, max_epochs=1, **QUIET)
    trainer.fit(Regression(), torch.utils.data.DataLoader(INPUTS, batch_size=4))
"""


@pytest.mark.long
def test_lightning_fits_twice_with_variables_that_are_set_by_hand(tmp_path: Path) -> None:
    pytest.importorskip("lightning")
    (tmp_path / "train.py").write_text(FITTING_TWICE.format(root=str(Path(__file__).parents[3])))
    shared = f"WORLD_SIZE=2 MASTER_ADDR=127.0.0.1 MASTER_PORT={find_port()}"
    first, second = (f"{shared} RANK={rank} LOCAL_RANK={rank} {sys.executable} train.py" for rank in (0, 1))
    code, log = run(tmp_path, "sh", "-c", f"{second} & {first} && wait $!")
    assert code == 0, log


@pytest.mark.long
@pytest.mark.parametrize("package", ["lightning", "accelerate"])
def test_trees_outlive_the_first_rank_in(package: str, tmp_path: Path) -> None:
    pytest.importorskip(package)
    supervise = sys.executable, *SUPERVISE, "--nproc", 3, "--restarts", 1
    code, log = run(tmp_path, *supervise, Path(__file__).with_name("surviving_loops.py"), package, "tree-allreduce")
    assert code == 0, log
    first, *others = (torch.load(tmp_path / f"result-{rank}") for rank in range(3))
    assert first["began"] > 10
    for other in others:
        assert other["began"] == 0
        assert torch.equal(other["weights"], first["weights"])
        assert (other["steps"], other["rate"]) == (first["steps"], first["rate"])
    assert first["loss"] < 0.05
    assert (tmp_path / "without-0").exists()


@pytest.mark.long
@pytest.mark.parametrize("package", ["lightning", "accelerate", "fabric"])
def test_a_trainer_that_needs_every_rank_for_gossip_says_so(package: str, tmp_path: Path) -> None:
    pytest.importorskip("lightning" if package == "fabric" else package)
    code, log = run(tmp_path, *TORCHRUN, Path(__file__).with_name("surviving_loops.py"), package, "dsgd")
    assert code
    assert f"{package} with `survive`" in log.lower()


@pytest.mark.long
def test_an_accelerator_that_does_not_know_the_other_ranks_is_refused(tmp_path: Path) -> None:
    """Without GPUs, newer releases of accelerate overlook the launcher's variables; here all releases must."""
    pytest.importorskip("accelerate")
    (tmp_path / "train.py").write_text(
        "import os\n"
        "from unittest.mock import patch\n"
        "from accelerate import Accelerator\n"
        "from decentral.integrations.accelerate import wrap_accelerator\n"
        "with patch.dict(os.environ, CUDA_VISIBLE_DEVICES='', clear=True):\n"
        "    accelerator = Accelerator()\n"
        "wrap_accelerator(accelerator)\n"
    )
    code, log = run(tmp_path, *TORCHRUN, "train.py")
    assert code
    assert "found an accelerator of one process in a job of 2 ranks" in log
