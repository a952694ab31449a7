"""One host of `launch.benchmarks.fine_tuning`: a full fine-tune of a language model, until the host is killed.

At equal intervals, the host saves its weights as `snapshot-1`, `snapshot-2` and so on.
"""

import re
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import nn
from transformers import AutoModelForCausalLM

from launch.benchmarks.cluster_host import Job, read_job, start_torchft, wait_for_start

SNAPSHOTS = 6
TORCHFT_TIMEOUT_S = 300  # far more than a fragment needs

Trained = tuple[nn.Module, Any]  # the model to call, and its optimizer


def join_decentral(model: nn.Module, optimizer: Any, job: Job) -> Trained:
    import decentral

    decentral.init({"survive": job.survive})
    algorithm = {"name": "streaming", "outer_momentum": "auto", "max_slowdown": 1}  # the data are IID
    return decentral.wrap(model, optimizer, algorithm=algorithm, topology="auto")


def join_ddp(model: nn.Module, optimizer: Any, _: Job) -> Trained:
    """DDP with gradients of 16 bits. All hosts have loaded the same weights, so none are sent at the start."""
    from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook

    def compress(group, bucket):  # torch accepts the hook under its own name only with NCCL
        return bf16_compress_hook(group, bucket)

    torch.distributed.init_process_group("gloo")
    parallel = nn.parallel.DistributedDataParallel(model, init_sync=False, gradient_as_bucket_view=True)
    parallel.register_comm_hook(None, compress)
    return parallel, optimizer


def join_torchft(model: Any, optimizer: Any, job: Job) -> Trained:
    """Streaming DiLoCo in two fragments of about equal size: the embeddings, and the layers."""
    body = model.transformer
    fragments = [nn.ModuleList([body.wte, body.wpe]), nn.ModuleList([body.h, body.ln_f])]
    start_torchft(model, optimizer, fragments, job, TORCHFT_TIMEOUT_S)
    return model, optimizer


PROGRAMS: dict[str, Callable[[nn.Module, Any, Job], Trained]] = {
    "decentral": join_decentral,
    "torchft": join_torchft,
    "DDP": join_ddp,
    "alone": lambda model, optimizer, _: (model, optimizer),
}


def save_snapshot(model: nn.Module, number: int, seconds: float) -> None:
    peak_kb = int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0])
    weights = [parameter.detach() for parameter in model.parameters()]
    torch.save({"weights": weights, "seconds": seconds, "peak_bytes": 1024 * peak_kb}, "new-snapshot")
    Path("new-snapshot").replace(f"snapshot-{number}")


def train(job: Job) -> None:
    """Take a step on each of the host's samples, at a rate that falls to 0 by the end of the run."""
    rate = job.settings["rates"][job.host]
    duration_s = job.settings["seconds"]
    plain = AutoModelForCausalLM.from_pretrained(job.settings["model"]).train()
    inner = torch.optim.AdamW(plain.parameters(), rate, fused=True)
    model, optimizer = PROGRAMS[job.program](plain, inner, job)
    samples = torch.load("samples.pt")
    torch.manual_seed(job.host)
    Path("ready").touch()
    wait_for_start()
    began_s = time.monotonic()
    saved = 0
    with Path("steps").open("a", buffering=1) as steps:
        for tokens in samples.split(1):
            optimizer.zero_grad()
            model(tokens, labels=tokens).loss.backward()
            optimizer.param_groups[0]["lr"] = rate * max(1 - (time.monotonic() - began_s) / duration_s, 0)
            optimizer.step()
            steps.write(f"{time.monotonic()}\n")
            seconds = time.monotonic() - began_s
            while saved < min(int(SNAPSHOTS * seconds / duration_s), SNAPSHOTS):
                saved += 1
                save_snapshot(plain, saved, seconds)


if __name__ == "__main__":
    train(read_job())
