"""Baselines for the timing of gossip: torch's DDP in several settings, and decent-dp.

DDP's PowerSGD hook is left out: over gloo it issues collectives from the callbacks of others, whose order differs
between ranks, and hangs or aborts (tried with torch 2.13).
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel

from decentral.experiment.preparation import PreparedRun
from decentral.training.ddp_communication import DDPCommunication
from decentral.training.ddp_shared_memory import GradientAverager
from decentral.training.ddp_step import DDPStep

Step = Callable[[int], object]
"""Runs one step; the argument is its round."""

StepAndFinish = tuple[Step, Callable[[], None]]
"""The step function of a baseline, and a function that waits for communication that its steps have begun."""


def build_ddp(prepared: PreparedRun, node: int, **settings: Any) -> StepAndFinish:
    """Build an ordinary training loop with DistributedDataParallel, which receives the settings."""
    return _loop(prepared, node, DistributedDataParallel(prepared.task.build_module(), **settings))


def build_ddp_method(
    prepared: PreparedRun, node: int, averager: GradientAverager | None
) -> tuple[StepAndFinish, str | None]:
    """Build the training loop of an experiment's `ddp`, with its options; return also what carries its gradients."""
    communication = DDPCommunication(prepared.method.algorithm, prepared.task, prepared.nodes)
    model = communication.build(prepared.task.build_module(), None, averager)
    return _loop(prepared, node, model, communication.every), communication.transport


def build_ddp_fp16(prepared: PreparedRun, node: int) -> StepAndFinish:
    """Build a DDP training loop that sends gradients in half precision, by torch's own hook."""
    model = DistributedDataParallel(prepared.task.build_module())
    model.register_comm_hook(None, fp16_compress_hook)
    return _loop(prepared, node, model)


def build_decent_dp(prepared: PreparedRun, node: int, topology: str) -> StepAndFinish:
    """Build a loop with decent-dp, whose hooks step and communicate by bucket, overlapped with the next step."""
    from decent_dp.ddp import DecentralizedDataParallel
    from loguru import logger

    logger.disable("decent_dp")
    model = DecentralizedDataParallel(
        prepared.task.build_module(), partial(_bucket_optimizer, prepared), topology=topology, _local_world_size=1
    )
    batches, loss_of = prepared.task.build_batches(node), prepared.task.data.loss

    def step(_round: int) -> None:
        inputs, targets = batches.next()
        loss_of(model(inputs), targets).backward()  # type: ignore[no-untyped-call]

    def finish() -> None:
        for pending in model._comm_ops:
            if pending is not None:
                with suppress(RuntimeError):  # already waited for
                    pending.wait()

    return step, finish


def _bucket_optimizer(prepared: PreparedRun, named: Iterable[tuple[str, Tensor]]) -> Any:
    return prepared.optimizer_factory.constructor([tensor for _, tensor in named], **prepared.optimizer_factory.options)


def _loop(prepared: PreparedRun, node: int, model: nn.Module, every: int = 1) -> StepAndFinish:
    optimizer = prepared.optimizer_factory.constructor(model.parameters(), **prepared.optimizer_factory.options)
    return DDPStep(prepared.task, model, optimizer, prepared.task.build_batches(node), every), do_nothing


def do_nothing() -> None:
    """Do nothing: no communication outlasts its step."""


PLAIN_DDP = "ddp as torch has it"
BASELINES: dict[str, Callable[[PreparedRun, int], StepAndFinish]] = {
    PLAIN_DDP: build_ddp,
    "ddp bucket view": partial(build_ddp, gradient_as_bucket_view=True),
    "ddp static graph": partial(build_ddp, gradient_as_bucket_view=True, static_graph=True),
    "ddp fp16": build_ddp_fp16,
    "decent-dp ring": partial(build_decent_dp, topology="ring"),
    "decent-dp one-peer exponential": partial(build_decent_dp, topology="one-peer-exp"),
}
