"""DDP's goodput under torchrun while its processes are killed. It takes minutes.

    python -m launch.benchmarks.ddp_goodput [KILLS] [EVERY_S]

Model, data and step time are those of the experiment `failures`. Rank 0 writes a checkpoint every 100 steps. When a
process is killed, torchrun restarts all of them, and they resume from the checkpoint. Goodput is the fraction of the
time that went into steps which were not lost. docs/results/failures.md has the result.
"""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

NODES, GRADIENT_S, SAVE_EVERY = 8, 0.05, 100


def train(folder: Path) -> None:
    """One rank."""
    import torch
    import torch.distributed as dist
    from sklearn.datasets import load_digits
    from torch import nn
    from torch.nn.parallel import DistributedDataParallel

    torch.set_num_threads(1)
    store, rank, size = next(dist.rendezvous("env://"))
    # The store of torchrun still has the addresses of the last attempt, with which gloo cannot connect.
    attempt = dist.PrefixStore(os.environ["TORCHELASTIC_RESTART_COUNT"], store)
    dist.init_process_group("gloo", store=attempt, rank=rank, world_size=size)
    saved = folder / "checkpoint.pt"
    (folder / f"pid-{rank}").write_text(str(os.getpid()))
    inputs, targets = (torch.tensor(part) for part in load_digits(return_X_y=True))
    module = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    step = 0
    if saved.exists():
        checkpoint = torch.load(saved, weights_only=True)
        module.load_state_dict(checkpoint["model"])
        step = checkpoint["step"]
    model = DistributedDataParallel(module)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    random = torch.Generator().manual_seed(rank)
    while True:
        began = time.monotonic()
        batch = torch.randint(len(inputs), (16,), generator=random)
        loss = nn.functional.cross_entropy(model(inputs[batch].float() / 16), targets[batch])
        time.sleep(max(0.0, GRADIENT_S - (time.monotonic() - began)))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        step += 1
        if rank == 0:
            with (folder / "steps").open("a") as file:
                file.write(f"{step} {time.time()}\n")
            if step % SAVE_EVERY == 0:
                torch.save({"model": module.state_dict(), "step": step}, folder / "new.pt")
                (folder / "new.pt").replace(saved)


def main(kills: int, every_s: float) -> None:
    """Kill processes at random, end the job some time after the last, and print the goodput."""
    random, killed = np.random.default_rng(0), 0
    with TemporaryDirectory() as name:
        folder = Path(name)
        command = ["torchrun", "--master-port=29500", f"--nproc-per-node={NODES}", f"--max-restarts={kills}", __file__]
        job = subprocess.Popen([*command, name], stderr=subprocess.DEVNULL)
        steps, due_s = folder / "steps", 0.0
        while job.poll() is None and (killed < kills or time.time() < due_s):
            time.sleep(0.05)
            if not steps.exists():
                continue
            due_s = due_s or time.time() + every_s * random.uniform(0.5, 1.5)
            if killed < kills and time.time() > due_s:
                pid = int((folder / f"pid-{random.integers(NODES)}").read_text())
                try:
                    os.kill(pid, signal.SIGKILL)
                except ProcessLookupError:  # all are being started again
                    continue
                killed, due_s = killed + 1, time.time() + every_s * random.uniform(0.5, 1.5)
        end_s, failed = time.time(), job.poll()
        job.terminate()
        job.wait()
        begun = np.array([line.split() for line in steps.read_text().splitlines()], dtype=float)
    seconds, made = end_s - begun[0, 1], begun[-1, 0] - begun[0, 0]
    pauses = np.diff([*begun[:, 1], end_s])
    step_s = float(np.median(pauses))
    longest = ", ".join(f"{pause:.1f}" for pause in sorted(pauses, reverse=True)[:killed])
    sys.stdout.write(
        f"{'exited early; ' if failed else ''}{killed} kills in {seconds:.0f} s, {made:.0f} steps of "
        f"{1e3 * step_s:.0f} ms: "
        f"goodput {made * step_s / seconds:.0%}\npauses in s: {longest}\n"
    )


if __name__ == "__main__":
    if "RANK" in os.environ:
        train(Path(sys.argv[1]))
    else:
        main(int(sys.argv[1]) if len(sys.argv) > 1 else 10, float(sys.argv[2]) if len(sys.argv) > 2 else 30.0)
