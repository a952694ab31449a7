"""An epoch on four processes sees each sample, although one is slow, and one is killed or never there."""

import json
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.integrations.loop.launchers import SUPERVISE, run

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(600)]
SAMPLES = 6400
SCRIPT = """\
import os, signal, sys, time
from pathlib import Path
import torch
import decentral

loop, algorithm, samples, event = sys.argv[1], sys.argv[2], int(sys.argv[3]), sys.argv[4]
decentral.init({"survive": True}, max_nodes=7 if event == "vacancy" else None)
rank = decentral.rank()
is_first_process = not Path(f"seen-{rank}").exists()
log = open(f"seen-{rank}", "a", buffering=1)
data = [{"number": number} for number in range(samples)]


class Model(torch.nn.Linear):
    passes = 0

    def forward(self, number):
        self.passes += 1
        if rank == 0 and is_first_process and self.passes == 60 and event != "vacancy":
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if not is_first_process:
            Path("returned").touch()
        is_awaited = event == "return" and Path("killed").exists() and not Path("returned").exists()
        time.sleep(0.3 if is_awaited else 0.16 if rank == 3 and algorithm == "streaming" else 0.02)
        print(*number.tolist(), file=log)
        return {"loss": (super().forward(number[:, None] / samples) - 1).square().mean()}


model = Model(1, 1)
if loop == "own":
    sampler = decentral.EpochSampler(data, 4)
    loader = torch.utils.data.DataLoader(data, batch_sampler=sampler, num_workers=2, multiprocessing_context="fork")
    model, optimizer = decentral.wrap(model, torch.optim.AdamW(model.parameters()), algorithm=algorithm)
    for batch in optimizer.epoch(loader, 0):
        optimizer.zero_grad()
        model(**batch)["loss"].backward()
        optimizer.step()
else:
    from transformers import Trainer, TrainingArguments
    from decentral.integrations.transformers import wrap_trainer

    options = dict(per_device_train_batch_size=4, save_steps=150, report_to=[], use_cpu=True, disable_tqdm=True)
    trainer = Trainer(model, TrainingArguments("out", num_train_epochs=1, **options), train_dataset=data)
    wrap_trainer(trainer, algorithm=algorithm)
    assert trainer.train().global_step == samples // 16
    assert trainer.lr_scheduler.get_last_lr()[0] == 0
with decentral.evaluate_averaged(model):
    Path(f"result-{rank}").write_text(repr(model.bias.item()))
"""


@pytest.mark.parametrize("event", ["return", "death", "vacancy"])
@pytest.mark.parametrize("algorithm", ["streaming", "dsgd", "tree-allreduce"])
@pytest.mark.parametrize("loop", ["own", "trainer"])
def test_an_epoch_sees_each_sample_once(loop: str, algorithm: str, event: str, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    supervise = sys.executable, *SUPERVISE, "--nproc", 4, "--restarts", int(event == "return")
    code, log = run(tmp_path, *supervise, "train.py", loop, algorithm, SAMPLES, event)
    assert code == 0, log
    counts = Counter(number for file in tmp_path.glob("seen-*") for number in file.read_text().split())
    repeated = sum(count > 1 for count in counts.values())
    print(f"seen: {len(counts) / SAMPLES:.2%}, twice: {repeated / SAMPLES:.2%}")  # noqa: T201
    is_exact = event == "vacancy" or algorithm == "tree-allreduce"
    assert len(counts) >= SAMPLES - (0 if is_exact else 4)  # with gossip, the batch in hand may count as used
    assert repeated <= (0 if is_exact else 0.03 * SAMPLES)
    results = [file.read_text() for file in tmp_path.glob("result-*")]
    assert (len(results), len({*results})) == (3 if event == "death" else 4, 1), log
    assert (tmp_path / "returned").exists() == (event == "return")
    if loop == "trainer":
        assert sorted(path.name for path in tmp_path.glob("out/*")) == [f"checkpoint-{n}" for n in (150, 300, 400)]


NODES_OF_TWO = """\
import json, time
from pathlib import Path
import torch
import decentral

decentral.init(ranks_per_node=2)
rank = torch.distributed.get_rank()
data = torch.arange(203)
loader = torch.utils.data.DataLoader(data, batch_sampler=decentral.EpochSampler(data, 3), num_workers=1)
for algorithm in ("streaming", "dsgd"):
    model = torch.nn.Linear(1, 1)
    model, optimizer = decentral.wrap(model, torch.optim.AdamW(model.parameters()), algorithm=algorithm)
    seen = []
    for batch in optimizer.epoch(loader, 0):
        optimizer.zero_grad()
        model(batch[:, None] / 203).square().mean().backward()
        optimizer.step()
        time.sleep(0.02 * (rank == 3))
        seen += batch.tolist()
    decentral.unwrap(model)
    Path(f"{algorithm}-{rank}").write_text(json.dumps(seen))
"""


def test_the_ranks_of_a_node_divide_its_batches(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(NODES_OF_TWO)
    code, log = run(tmp_path, sys.executable, *SUPERVISE, "--nproc", 4, "train.py")
    assert code == 0, log
    for algorithm in ("streaming", "dsgd"):
        seen = [number for file in tmp_path.glob(f"{algorithm}-*") for number in json.loads(file.read_text())]
        assert sorted(seen) == [*range(203)]
