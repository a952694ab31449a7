"""A script with `survive` for each of some trainers, whose rank 0 is killed once; `test_trainers` supervises it."""

import os
import signal
import sys
from pathlib import Path
from time import sleep
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

import decentral

INPUTS = torch.randn(120, 8, generator=torch.Generator().manual_seed(0))
KILLED_AT, SAVED_AT = 12, 15
EPOCHS = 8


class Run:
    """The parts of a rank's training, and what happens to it."""

    def __init__(self) -> None:
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 2))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 0.03)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.995)
        self.steps: list[int] = []

    def compute_loss(self, x: Tensor) -> Tensor:
        return (self.model(x) - x[:, :2]).square().mean()

    def see_step(self, step: int) -> None:
        """Die, or wait until the dead rank is back."""
        self.steps.append(step)
        if decentral.rank() == 0 and step >= KILLED_AT:
            if not Path("killed").exists():
                Path("killed").touch()
                os.kill(os.getpid(), signal.SIGKILL)
            Path("returned").touch()
        sleep(1.0 if step > SAVED_AT and not Path("returned").exists() else 0.0)

    def write_result(self) -> None:
        weights = nn.utils.parameters_to_vector(self.model.parameters()).detach()
        result = {"began": self.steps[0], "steps": self.steps[-1], "rate": self.optimizer.param_groups[0]["lr"]}
        result |= {"weights": weights, "loss": self.compute_loss(INPUTS).item()}
        torch.save(result, f"result-{decentral.rank()}")


def train_by_lightning(run: Run, **arguments: Any) -> None:
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint

    from decentral.integrations.lightning import GossipStrategy

    class Regression(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layers = run.model

        def training_step(self, x: Tensor, _: int) -> Tensor:
            run.see_step(self.global_step)
            return run.compute_loss(x)

        def validation_step(self, x: Tensor, _: int) -> None:
            self.log("loss", run.compute_loss(x), sync_dist=True)

        def on_train_batch_end(self, *_: object) -> None:
            if self.global_step == SAVED_AT:
                self.trainer.save_checkpoint("without-0")

        def configure_optimizers(self) -> Any:
            return [run.optimizer], [{"scheduler": run.scheduler, "interval": "step"}]

    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        strategy=GossipStrategy(**arguments),
        max_epochs=EPOCHS,
        accumulate_grad_batches=2,
        gradient_clip_val=1.0,
        callbacks=[ModelCheckpoint("best", monitor="loss")],
        logger=False,
        enable_progress_bar=False,
    )
    trainer.fit(Regression(), DataLoader(INPUTS, batch_size=2, shuffle=True), DataLoader(INPUTS, batch_size=60))


def train_by_accelerate(run: Run, **arguments: Any) -> None:
    from accelerate import Accelerator

    from decentral.integrations.accelerate import wrap_accelerator

    accelerator = Accelerator(cpu=True)
    wrap_accelerator(accelerator, **arguments)
    _, optimizer, loader = accelerator.prepare(run.model, run.optimizer, DataLoader(INPUTS, batch_size=4, shuffle=True))
    for step, x in zip(optimizer.steps(10 * EPOCHS, scheduler=run.scheduler), EPOCHS * [*loader], strict=False):
        run.see_step(step)
        optimizer.zero_grad()
        accelerator.backward(run.compute_loss(x))
        accelerator.clip_grad_norm_(run.model.parameters(), 1.0)
        optimizer.step()
        if step == SAVED_AT:
            accelerator.save_state("without-0")
    accelerator.wait_for_everyone()


def train_by_fabric(_: Run, **arguments: Any) -> None:
    import lightning

    from decentral.integrations.fabric import GossipStrategy

    lightning.Fabric(accelerator="cpu", strategy=GossipStrategy(**arguments), devices=decentral.size()).launch()


if __name__ == "__main__":
    package, algorithm = sys.argv[1:]
    decentral.init({"survive": True})
    run = Run()
    globals()[f"train_by_{package}"](run, algorithm=algorithm, topology="complete")
    run.write_result()
