"""The milliseconds that the hook and torch's PowerSGD add to a forward and backward pass on one GPU.

    python -m launch.benchmarks.gpu_codec --width 2048 --layers 22

The process does the work of one rank of eight, in a process group that sends nothing. The model is that of the recipe
`wide`, under bf16 autocast.
"""

import json
from argparse import ArgumentParser, Namespace
from collections.abc import Callable
from statistics import median
from time import perf_counter
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.testing._internal.distributed.fake_pg import FakeStore

from decentral.runtime.trees.meter import FIRST_REVIEW
from launch.benchmarks.hook_steps import build_ddp, build_powersgd, build_tree_hook
from launch.benchmarks.recipe_data import PIECES, WIDE_CONTEXT
from launch.benchmarks.recipe_models import WideGPT

RANKS = 8
TIMED_STEPS = 9


def keep_own(tensor: torch.Tensor, **_: Any) -> SimpleNamespace:
    """Stand in for PowerSGD's all-reduce, whose future has no value in torch's fake group."""
    done = torch.futures.Future()
    done.set_result([tensor])
    return SimpleNamespace(get_future=lambda: done)


def time_pass_ms(options: Namespace, state: Any, hook: Callable[..., Any]) -> float:
    with torch.device("cuda"):
        module = WideGPT(options.width, options.layers)
        pieces = torch.randint(PIECES, (options.tokens // WIDE_CONTEXT, WIDE_CONTEXT))
    model = build_ddp(module, state, hook, is_whole=False)
    times_s = []
    for _ in range(FIRST_REVIEW + TIMED_STEPS):
        began_s = perf_counter()
        with torch.autocast("cuda", torch.bfloat16):
            loss = nn.functional.cross_entropy(model(pieces).flatten(0, 1), pieces.flatten())
        loss.backward()
        model.zero_grad()
        torch.cuda.synchronize()
        times_s.append(perf_counter() - began_s)
    return 1000 * median(times_s[-TIMED_STEPS:])


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--width", type=int, default=768)
    parser.add_argument("--layers", type=int, default=17)
    parser.add_argument("--tokens", type=int, default=8192)
    parser.add_argument("--bits", type=json.loads, nargs="*", default=[4, 2, 0.5])
    parser.add_argument("--ranks", type=int, nargs="*", default=[4], help="of PowerSGD")
    options = parser.parse_args()
    dist.init_process_group("fake", rank=0, world_size=RANKS, store=FakeStore())
    plain_ms = time_pass_ms(options, None, noop_hook)
    print(f"a pass without a hook: {plain_ms:.1f} ms", flush=True)
    for bits in options.bits:
        pass_ms = time_pass_ms(options, *build_tree_hook(bits))
        print(f"{bits:g} bits: {pass_ms - plain_ms:+.1f} ms", flush=True)
    for rank in options.ranks:
        with patch.object(dist, "all_reduce", keep_own):
            pass_ms = time_pass_ms(options, *build_powersgd(rank))
        print(f"PowerSGD, rank {rank}: {pass_ms - plain_ms:+.1f} ms", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
