"""Trains on hosts whose processes are killed, by the clock. Run it in an empty folder, and then `spot_report` there.

    sudo python launch/netlab run --hosts 4 --rate 8850kbit -- decentral supervise --restarts 99 -m \
        launch.benchmarks.spot_training surviving-trees --bits 2 --kill-every 100

torchft needs its own package, and `sh -c 'until python -m ...; do :; done'` in place of the supervisor. The model is a
small GPT, whose microbatches sleep until `--microbatch-s` has passed. With `--sleeping-width`, it has the shapes of the
recipe `wide` and only sleeps. The victims are the ranks above 0 in turn, so that torchft's server lives.

    the race       --buckets 24 for torchft and for 32 bits
    the result     decentral supervise --nproc 4 ... --steps 700 --microbatches 12 --microbatch-s 0.001 --buckets 1
                   --kill-every 65 --first-kill 30 --seed 1; at 32 bits --steps 460 --lr 1e-4 --kill-every 42
                   --first-kill 15, and `restart --bits 32` is plain DDP
    2.5 M          --rate 25100kbit ... --bits 2 --sleeping-width 280 --microbatch-s 0.9
    124 M          --rate 88200kbit ... --bits 2 --sleeping-width 776 --layers 17 --microbatch-s 12.9
"""

import json
import os
import resource
import signal
from argparse import ArgumentParser, Namespace
from pathlib import Path
from pydoc_data.topics import topics
from random import Random
from threading import Timer
from time import sleep, time

import torch
from torch import Tensor, nn

from launch.benchmarks.below_one_bit import SleepingGPT
from launch.benchmarks.recipe_data import WIDE_CONTEXT
from launch.benchmarks.recipe_models import WideGPT
from launch.benchmarks.spot_methods import METHODS, SAVE_EVERY

SAMPLES = 2
"""Of a microbatch."""
WARM_UP = 20
_TEXT = torch.tensor([*" ".join(" ".join(topics.values()).split()).encode("ascii", "ignore")])
_ROWS = _TEXT.unfold(0, WIDE_CONTEXT + 1, WIDE_CONTEXT)
_ROWS = _ROWS[torch.randperm(len(_ROWS), generator=torch.Generator().manual_seed(0))]
TEST, TRAIN = _ROWS[:256], _ROWS[256:]


def build_gpt() -> nn.Module:
    """Return a GPT of about 0.4 M parameters and without dropout, for the characters of Python's documentation."""
    model = WideGPT(128)
    model.pieces, model.head = nn.Embedding(128, 128), nn.Linear(128, 128, bias=False)
    nn.init.normal_(model.pieces.weight, std=0.02)
    return model


def compute_loss(model: nn.Module, rows: Tensor) -> Tensor:
    return nn.functional.cross_entropy(model(rows[:, :-1]).flatten(0, 1), rows[:, 1:].flatten())


class Pacer:
    """Stretches each microbatch of a model to some seconds. Two thirds of them are in its backward pass."""

    def __init__(self, model: nn.Module, seconds: float) -> None:
        self._seconds = seconds
        self._elements = sum(weight.numel() for weight in model.parameters())
        self._due_s = 0.0
        model.register_forward_pre_hook(self._begin)
        for layer in model.modules():  # a hook on a parameter would count as a mask, which costs a bit more
            layer.register_forward_hook(self._watch)

    def _begin(self, *_: object) -> None:
        self._due_s = time() + self._seconds / 3

    def _watch(self, layer: nn.Module, _: object, output: Tensor) -> None:
        share = sum(weight.numel() for weight in layer.parameters(recurse=False)) / self._elements
        output.register_hook(lambda _: self._wait(share))

    def _wait(self, share: float) -> None:
        self._due_s += 2 / 3 * self._seconds * share
        sleep(max(self._due_s - time(), 0.0))


def harm_if_due(step: int, options: Namespace) -> None:
    """Let this process be killed or frozen at a random moment of the step, if it is its turn."""
    rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    number, rest = divmod(step - options.first_kill, options.kill_every or options.steps)
    is_due = options.kill_every and 0 <= number < options.kills and rest < 3 and rank == 1 + number % (size - 1)
    if is_due and not (mark := Path(f"harmed-{number}")).exists():
        mark.write_text(str(step))
        step_s = options.microbatch_s * options.microbatches / size
        how = signal.SIGSTOP if options.freezes else signal.SIGKILL
        Timer(Random(number).random() * step_s, os.kill, (os.getpid(), how)).start()


def train(options: Namespace) -> None:
    torch.manual_seed(options.seed)
    if options.sleeping_width:
        module = SleepingGPT(
            Namespace(width=options.sleeping_width, layers=options.layers, step_s=options.microbatch_s)
        )
    else:
        Pacer(module := build_gpt(), options.microbatch_s)
    inner = torch.optim.AdamW(module.parameters(), options.lr, fused=True)
    rank = int(os.environ["RANK"])
    with Path(f"steps-{rank}.jsonl").open("a", buffering=1) as log:
        for step, numbers, share, model, optimizer in METHODS[options.method](module, inner, options):
            harm_if_due(step, options)
            inner.param_groups[0]["lr"] = options.lr * min((step + 1) / WARM_UP, 1.0)
            optimizer.zero_grad()
            for number in numbers:
                draw = torch.Generator().manual_seed(
                    (options.seed * options.steps + step) * options.microbatches + number
                )
                rows = TRAIN[torch.randint(len(TRAIN), (SAMPLES,), generator=draw)]
                loss = model() if options.sleeping_width else compute_loss(model, rows)
                (share * loss).backward()
            nn.utils.clip_grad_norm_(module.parameters(), 1.0)
            optimizer.step()
            peak_mb = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024
            log.write(json.dumps({"step": step, "time_s": time(), "peak_mb": peak_mb}) + "\n")
            if rank == 0 and (step + 1) % SAVE_EVERY == 0 and not options.sleeping_width:
                torch.save((time(), module.state_dict()), f"weights-{step + 1}.pt")


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("method", choices=METHODS)
    parser.add_argument("--bits", type=json.loads, default=4)
    parser.add_argument("--buckets", type=int, default=8, help="at least so many, of at most 25 MiB")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--lr", type=float, default=2e-3)
    parser.add_argument("--microbatches", type=int, default=4)
    parser.add_argument("--microbatch-s", type=float, default=0.45)
    parser.add_argument("--sleeping-width", type=int)
    parser.add_argument("--layers", type=int, default=2)
    parser.add_argument("--kill-every", type=int, default=0, help="steps; 0 for never")
    parser.add_argument("--first-kill", type=int, default=50)
    parser.add_argument("--kills", type=int, default=10)
    parser.add_argument("--freezes", action="store_true", help="stop the victim in place of killing it")
    parser.add_argument("--patience-s", type=float, default=10.0)
    train(parser.parse_args())


if __name__ == "__main__":
    main()
