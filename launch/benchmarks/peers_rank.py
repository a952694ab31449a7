"""One host of `launch.benchmarks.peers`: one training loop, under decentral, torchft or hivemind.

The host keeps the file `model` up to date, which the benchmark evaluates.
"""

import time
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from threading import Lock, Thread
from typing import Any

import torch
from torch import nn

from launch.benchmarks.cluster_host import PORT, Job, publish, read_job, start_torchft, wait_for_start

HOSTS, BATCH, STEP_S = 4, 16, 0.05
WIDTHS = (196, 96, 144, 144, 10)  # the three large layers, which are torchft's fragments, are about alike
PATIENCE_S = 5

Trained = tuple[nn.Module, Any]  # the model to call, and its optimizer


def build_model() -> nn.Sequential:
    layers = [layer for shape in pairwise(WIDTHS) for layer in (nn.Linear(*shape), nn.ReLU())]
    return nn.Sequential(*layers[:-1])


def build_optimizer(model: nn.Module, job: Job) -> torch.optim.SGD:
    """DiLoCo does better with its outer momentum alone."""
    return torch.optim.SGD(model.parameters(), job.settings["lr"], momentum=0.0 if job.program == "torchft" else 0.9)


def join_decentral(model: nn.Sequential, job: Job) -> Trained:
    import decentral

    decentral.init({"survive": job.survive})
    algorithm = {"name": "streaming", "outer_momentum": "auto", "max_slowdown": 1}  # the data are IID
    return decentral.wrap(model, build_optimizer(model, job), algorithm=algorithm, topology="auto")


def join_torchft(model: nn.Sequential, job: Job) -> Trained:
    optimizer = build_optimizer(model, job)
    start_torchft(model, optimizer, [model[:2], model[2:4], model[4:]], job, PATIENCE_S if job.survive else 60)
    return model, optimizer


def join_hivemind(model: nn.Sequential, job: Job) -> Trained:
    """Averages in the background, with `pause_s` between them, among the lab's addresses alone.

    No step waits for these. Under `hivemind.Optimizer`, the step after an average has begun would wait for its end.
    Without the pause, late averages follow each other so closely that the model learns half as fast.
    """
    import hivemind
    from hivemind.compression import Float16Compression, Uniform8BitQuantization

    listening = [f"/ip4/{job.address}/tcp/{PORT}"]
    dht = hivemind.DHT(job.peers, host_maddrs=listening, nat_port_map=False, auto_nat=False, start=True)
    publish("address", str(dht.get_visible_maddrs()[0]).encode())
    optimizer, lock = build_optimizer(model, job), Lock()
    averager = hivemind.TrainingAverager(
        optimizer,
        average_parameters=True,
        average_gradients=False,
        dht=dht,
        prefix="lab",
        target_group_size=HOSTS,
        min_matchmaking_time=1.0,
        request_timeout=0.5,
        next_chunk_timeout=PATIENCE_S,
        compression=Uniform8BitQuantization() if job.settings["bits"] <= 8 else Float16Compression(),
        bandwidth=job.mbit_s,  # a slow host then averages less of the model
        start=True,
    )
    if Path("go").exists():  # the host has come back
        averager.load_state_from_peers(timeout=2 * PATIENCE_S)

    def average() -> None:
        wait_for_start()
        while True:
            time.sleep(job.settings["pause_s"])
            try:
                print(time.monotonic(), "averaged with", len(averager.step(lock, timeout=2 * PATIENCE_S)), flush=True)
            except Exception as error:  # noqa: BLE001  # the next average may do better
                print(repr(error), flush=True)

    # The averager must not change the parameters during a gradient or a step.
    model.register_forward_pre_hook(lambda *_: lock.acquire() and None)
    model[0].weight.register_post_accumulate_grad_hook(lambda _: lock.release())
    optimizer.register_step_pre_hook(lambda *_: lock.acquire() and None)
    optimizer.register_step_post_hook(lambda *_: lock.release())
    Thread(target=average, daemon=True).start()
    return model, optimizer


PROGRAMS: dict[str, Callable[[nn.Sequential, Job], Trained]] = {
    "decentral": join_decentral,
    "torchft": join_torchft,
    "hivemind": join_hivemind,
}


def train(job: Job) -> None:
    """Take padded steps until the host is killed."""
    inputs, targets = torch.load("samples.pt")
    torch.manual_seed(job.seed)
    plain = build_model()
    model, optimizer = PROGRAMS[job.program](plain, job)
    torch.manual_seed(time.monotonic_ns() if Path("go").exists() else job.seed * HOSTS + job.host)
    Path("ready").touch()
    wait_for_start()
    with Path("steps").open("a", buffering=1) as steps:
        while True:
            padded_s, batch = time.monotonic() + STEP_S, torch.randint(len(targets), (BATCH,))
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs[batch]), targets[batch]).backward()
            publish("model", nn.utils.parameters_to_vector(plain.parameters()).detach().numpy().tobytes())
            time.sleep(max(padded_s - time.monotonic(), 0))
            optimizer.step()
            steps.write(f"{time.monotonic()}\n")


if __name__ == "__main__":
    train(read_job())
