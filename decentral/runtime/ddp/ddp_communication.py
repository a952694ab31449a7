"""How the DDP baseline averages gradients: with torch's options and hooks for communication."""

import os
import sys
from collections.abc import Sequence
from math import prod
from time import monotonic, sleep
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import GradBucket  # type: ignore[attr-defined]
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook, fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

from decentral.errors import ConfigError
from decentral.interface.peer import Layout
from decentral.runtime.ddp.ddp_shared_memory import GradientAverager
from decentral.runtime.transport.groups.collectives import GlooGroup
from decentral.runtime.transport.media import nccl

if TYPE_CHECKING:
    from decentral.runtime.node import Node
    from decentral.runtime.stragglers import Straggler

WARM_UP = 2
"""First steps of PowerSGD that send whole gradients: torch needs two for error feedback."""
MIN_COMPRESSION_RATE = 2
_NORM_EPSILON = 1e-20
"""Keeps PowerSGD from dividing by zero for a parameter without gradient; too small to change any other norm."""
_FACTOR_NOISE = 1e-15
"""Scale of the noise that is added to PowerSGD's factors; too small to change any factor but a zero."""
_CALLBACKS_S = 5.0
"""Most seconds to wait for gloo's threads to drop PowerSGD's callbacks."""
_MPS_FALLBACK = "PYTORCH_ENABLE_MPS_FALLBACK"
_NEEDS_TORCH_GROUP = ("low-rank",)
_SENT_DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}


class DDPCommunication:
    """Builds DDP from the options of the method `ddp`, and counts what it sends.

    A caller that has an `averager` or a `straggler` sets these attributes before it calls `build`.

    Args:
        options: the method's section, of an experiment or of the arguments of `wrap`.
        layout, dtype: of the trained parameters.
        nodes: the number of ranks that average, which only `count_bytes` uses.
        process_group: torch's group of the ranks that average; by default all ranks.

    Attributes:
        every: the number of rounds whose gradients a rank adds up before they are averaged.
        has_error_feedback: whether an average may contain parts of earlier steps' gradients.
        straggler: delays each bucket.
        averager: averages gradients over shared memory or emulated links, in place of torch's process group. PowerSGD
            uses it only if the links are emulated (`is_paced`), and then takes it as its process group.
        transport: what carries the gradients, once DDP is built.
        is_timed: whether the run is a measurement, to whose time only what the method needs may add.
    """

    takes_averager = True
    """Whether an `averager` would be used, so that a caller need build none otherwise."""

    def __init__(self, options: Any, layout: Layout, dtype: torch.dtype, nodes: int, process_group: Any = None) -> None:
        self._process_group = process_group
        self.every: int = options.every
        self.has_error_feedback: bool = options.compression == "low-rank"
        self._options = options
        self._nodes = nodes
        numbers = sum(prod(block.shape) for block in layout)
        self._warm_up_bytes = numbers * _SENT_DTYPES.get(options.compression, dtype).itemsize
        self._step_bytes = self._warm_up_bytes
        if options.compression == "low-rank":
            self._step_bytes = sum(self._count_low_rank(block.shape) for block in layout) * dtype.itemsize
        self._low_rank_state: PowerSGDState | None = None
        self._state_owners = 0  # references to that state while no callback has one
        self.straggler: Straggler | None = None
        self.averager: GradientAverager | None = None
        self.transport: str | None = None
        self.is_timed = False

    def build(self, module: nn.Module, **settings: Any) -> DistributedDataParallel:
        """Return the module within DDP, which gets `settings` too; all ranks need the same parameters and buffers."""
        device = next(module.parameters()).device
        if device.type == "mps" and os.environ.get(_MPS_FALLBACK) != "1":
            raise ConfigError(
                "found `ddp` with a model on mps, where torch has no all-reduce; use the method `allreduce`, or set "
                f"{_MPS_FALLBACK}=1"
            )
        model = DistributedDataParallel(
            module,
            init_sync=False,
            process_group=self._process_group,
            bucket_cap_mb=self._options.bucket_mb,
            **settings,
        )
        is_paced = self.averager is not None and self.averager.is_paced
        averager = None if self._options.compression in _NEEDS_TORCH_GROUP and not is_paced else self.averager
        self.transport = self._name_transport(averager, device)
        self._register_hook(model, averager)
        self._state_owners = sys.getrefcount(self._low_rank_state)
        return model

    def _name_transport(self, averager: GradientAverager | None, device: torch.device) -> str:
        return describe_torch_backend(device) if averager is None else averager.name

    def connect(self, node: "Node", parameters: Sequence[nn.Parameter]) -> None:
        """Make further connections for the gradients of a node's parameters; all ranks call it before `build`."""

    def close(self) -> None:
        """Close what `connect` has opened."""

    def _register_hook(self, model: DistributedDataParallel, averager: GradientAverager | None) -> None:
        hook, state = self._choose_hook(averager)
        if self.straggler is not None:
            hook = _delay(hook or allreduce_hook, state, self.straggler)
            state = None
        if hook is not None:
            model.register_comm_hook(state, hook)

    def wait_for_callbacks(self) -> None:
        """Wait until gloo's threads have dropped PowerSGD's callbacks. Call this while DDP still exists.

        The callbacks outlive their step for a moment, and refer to PowerSGD's state and to the process group. If they
        were the group's last owner, its thread would join itself, which aborts the process.
        """
        if self._low_rank_state is None:
            return
        deadline = monotonic() + _CALLBACKS_S
        while sys.getrefcount(self._low_rank_state) > self._state_owners and monotonic() < deadline:
            sleep(1e-3)

    def _choose_hook(self, averager: GradientAverager | None) -> tuple[Any, Any]:
        """Return DDP's communication hook and the hook's state; the hook is None for DDP's default."""
        if self._options.compression == "low-rank":
            self._low_rank_state = PowerSGDState(
                averager, self._options.rank, WARM_UP, MIN_COMPRESSION_RATE, orthogonalization_epsilon=_NORM_EPSILON
            )
            return take_turns(_average_in_low_rank), self._low_rank_state
        if averager is not None:
            return averager.build_hook(_SENT_DTYPES.get(self._options.compression)), None
        if self._options.compression == "bf16":
            return _average_in_bf16, None
        if self._options.compression == "fp16":
            return fp16_compress_hook, None
        return None, None

    def forget_errors(self) -> None:
        """Drop what PowerSGD keeps of earlier gradients; all ranks call it between the same two steps.

        A wrapped loop calls it when the method starts anew, as after weights were loaded, and after a skipped step,
        whose bad gradient error feedback would otherwise add to later ones.
        """
        if self._low_rank_state is not None:
            self._low_rank_state.error_dict.clear()
            self._low_rank_state.p_memory_dict.clear()
            self._low_rank_state.q_memory_dict.clear()

    def count_bytes(self, rounds: int) -> int:
        """Return the bytes that each node sends in so many rounds, with a ring all-reduce."""
        steps = rounds // self.every
        sent = min(steps, WARM_UP) * self._warm_up_bytes + max(steps - WARM_UP, 0) * self._step_bytes
        return round(2 * (self._nodes - 1) / self._nodes * sent)

    def read_statistics(self) -> dict[str, int | float]:
        """Return the entries that this communication adds to `decentral.stats`."""
        return {}

    def _count_low_rank(self, shape: tuple[int, ...]) -> int:
        """Return how many numbers PowerSGD sends of a gradient; it sends the whole gradient if factors save little."""
        rows = shape[0] if shape else 1
        columns = prod(shape[1:])
        compressed = (rows + columns) * min(rows, columns, self._options.rank)
        return compressed if compressed * MIN_COMPRESSION_RATE < rows * columns else rows * columns


def describe_torch_backend(device: torch.device) -> str:
    """Return the name of what carries a device's tensors in torch's default process group."""
    return nccl.NAME if device.type == "cuda" and "cuda:nccl" in dist.get_backend_config() else GlooGroup.name


def _average_in_bf16(_: Any, bucket: GradBucket) -> torch.futures.Future[Tensor]:
    """Do what torch's bf16_compress_hook does, which refuses the CPU. DDP checks the annotations of a hook."""
    gradients = bucket.buffer()
    sent = gradients.to(torch.bfloat16).div_(dist.get_world_size())
    done = dist.all_reduce(sent, async_op=True).get_future()
    return done.then(lambda reduced: gradients.copy_(reduced.value()[0]))  # type: ignore[no-any-return]


def _average_in_low_rank(state: PowerSGDState, bucket: GradBucket) -> torch.futures.Future[Tensor]:
    """Run torch's PowerSGD with noise on its factors; a frozen or unused parameter's factor would stay zero forever."""
    factors = state.q_memory_dict.get(bucket.index())
    if factors is not None:
        noise = torch.randn(factors.shape, generator=torch.Generator().manual_seed(0), device="cpu")
        factors.add_(noise.to(factors), alpha=_FACTOR_NOISE)
    return powerSGD_hook(state, bucket)


def take_turns(hook: Any) -> Any:
    """Return a communication hook that gives `hook` a bucket only when the bucket before it is averaged.

    PowerSGD begins collectives in the callbacks of others. With two buckets under way, their order would differ between
    ranks, and gloo would hang or abort. A bucket still travels while the backward pass fills the next.
    """
    under_way: list[torch.futures.Future[Tensor]] = []

    def in_turn(state: Any, bucket: GradBucket) -> torch.futures.Future[Tensor]:
        if under_way:
            under_way.pop().wait()
        averaged: torch.futures.Future[Tensor] = hook(state, bucket)
        if not bucket.is_last():
            under_way.append(averaged)
        return averaged

    return in_turn


def _delay(hook: Any, state: Any, straggler: "Straggler") -> Any:
    """Return a communication hook that lets the straggler delay each bucket before `hook` sends it."""

    def delayed(_: Any, bucket: GradBucket) -> torch.futures.Future[Tensor]:
        straggler.delay_bucket()
        return hook(state, bucket)  # type: ignore[no-any-return]

    return delayed
