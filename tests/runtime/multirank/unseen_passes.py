"""Loops whose forward passes no hook reports, as those of a model that is compiled after `wrap`.

If their gradients were averaged only in `step()`, after clipping and after GradScaler's check, the copies of a node
would part. Each loop here must give the weights that it gives when its passes are seen. `test_replicas` runs them.
"""

from collections.abc import Callable, Iterable
from contextlib import nullcontext
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import decentral
from decentral.errors import ConfigError
from tests.runtime.multirank.job import RANKS, assert_equal_in_node, build_model, compute_loss, flatten

Loop = Callable[[Any, Any], None]
STEPS = 4
METHODS = ("dsgd", "ddp")


def wrap(algorithm: Any) -> tuple[Any, Any]:
    model = build_model()
    return decentral.wrap(model, torch.optim.SGD(model.parameters(), lr=0.5), algorithm=algorithm)


def clip(model: Any, optimizer: Any, steps: Iterable[int] = range(STEPS)) -> None:
    for step in steps:
        model.zero_grad()
        compute_loss(model, dist.get_rank(), step).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()


def clip_in_steps(model: Any, optimizer: Any) -> None:
    clip(model, optimizer, optimizer.steps(STEPS))


def clip_for_unequal_steps(model: Any, optimizer: Any) -> None:
    clip(model, optimizer, range(STEPS * decentral.rank()))
    decentral.finish_steps(model)


def overflow_on_one_rank(model: Any, optimizer: Any) -> None:
    scaler = torch.amp.GradScaler("cpu")
    for step in range(STEPS):
        optimizer.zero_grad()
        factor = 1e38 if step == 1 and dist.get_rank() == 1 else 1
        scaler.scale(factor * compute_loss(model, dist.get_rank(), step)).backward()
        scaler.step(optimizer)
        scaler.update()


def accumulate(model: Any, optimizer: Any) -> None:
    """Take steps of several passes within `no_sync`, and assert that each step has one average."""
    forward = DistributedDataParallel.forward
    with patch.object(DistributedDataParallel, "forward", autospec=True, side_effect=forward) as prepare:
        for passes in (3, 3, 1, 2):
            optimizer.zero_grad()
            for left in reversed(range(passes)):
                with model.no_sync() if left else nullcontext():
                    compute_loss(model, dist.get_rank(), left).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
    assert prepare.call_count == 4


def read_on_one_rank(model: Any, optimizer: Any) -> None:
    for step in range(STEPS):
        optimizer.zero_grad()
        compute_loss(model, dist.get_rank(), step).backward()
        if dist.get_rank() == 0:
            next(model.parameters()).grad.norm()
        optimizer.step()


def use_in_all_ways(model: Any, optimizer: Any) -> None:
    for loop in (read_on_one_rank, clip, accumulate, overflow_on_one_rank):
        loop(model, optimizer)


def compare(hide: Callable[[Any], Any], loops: Iterable[Loop], algorithms: Iterable[Any] = METHODS) -> None:
    """Assert that each loop trains the model that `hide` returns as it trains the wrapped model itself."""
    for loop in loops:
        for algorithm in algorithms:
            weights = []
            for is_hidden in (False, True):
                model, optimizer = wrap(algorithm)
                loop(hide(model) if is_hidden else model, optimizer)
                weights.append(flatten(model))
                decentral.unwrap(model, average=False)
            assert_equal_in_node(weights[1], (loop, algorithm))
            assert torch.allclose(*weights, rtol=0, atol=1e-5), (loop, algorithm)


def averages_unseen_passes_before_their_use() -> None:
    """Evaluation mode hides passes as compiling does, which takes each rank a second."""
    compare(nn.Module.eval, [use_in_all_ways])


def adds_unseen_passes_to_kept_gradients() -> None:
    compare(nn.Module.eval, [clip], [{"name": "ddp", "every": 2}])


def leaves_gradients_of_the_average_to_one_rank() -> None:
    for algorithm in METHODS:
        model, _ = wrap(algorithm)
        with decentral.evaluate_averaged(model):
            if dist.get_rank() == 0:
                compute_loss(model, 0, 0).backward()
                assert type(model[0].bias.grad) is torch.Tensor
        model.zero_grad()
        decentral.unwrap(model, average=False)


def refuses_a_lone_read_between_unseen_passes() -> None:
    model, _ = wrap("dsgd")
    compute_loss(model.eval(), 0, 0).backward()
    if dist.get_rank() % RANKS:
        compute_loss(model, 0, 1).backward()
    model[0].bias.grad.norm()
    with pytest.raises(ConfigError, match="only some ranks read"):
        compute_loss(model, 0, 1).backward()
    decentral.unwrap(model, average=False)


def averages_unseen_passes_of_more_loops() -> None:
    compare(partial(torch.compile, backend="aot_eager", fullgraph=True), [use_in_all_ways])
    compare(nn.Module.eval, [clip_in_steps, clip_for_unequal_steps], [*METHODS, "none", "gradient-tracking"])


def averages_before_compiled_clipping() -> None:
    def clip_compiled(model: Any, optimizer: Any) -> None:
        with patch.object(nn.utils, "clip_grad_norm_", torch.compile(nn.utils.clip_grad_norm_, backend="aot_eager")):
            clip(model, optimizer)

    compare(partial(torch.compile, backend="aot_eager"), [clip_compiled], ["ddp"])


CASES = (
    averages_unseen_passes_before_their_use,
    adds_unseen_passes_to_kept_gradients,
    leaves_gradients_of_the_average_to_one_rank,
    refuses_a_lone_read_between_unseen_passes,
)
LONG_CASES = (averages_unseen_passes_of_more_loops, averages_before_compiled_clipping)
