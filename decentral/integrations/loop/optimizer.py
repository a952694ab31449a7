"""The optimizer that a wrapped training loop steps: a torch optimizer whose `step` runs a round of the algorithm."""

from collections.abc import Callable, Iterable, Iterator
from numbers import Integral
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from decentral.errors import ConfigError
from decentral.integrations.loop.data.epochs import EpochLoop
from decentral.integrations.loop.optimizers.closures import RepeatableClosure
from decentral.integrations.loop.optimizers.inner_optimizers import find_base_optimizer
from decentral.integrations.loop.state.shared_state import check_shareable
from decentral.integrations.loop.steps.periodic_calls import PeriodicCalls, check_calls, iterate_with_calls
from decentral.integrations.loop.steps.resumption import Call
from decentral.integrations.loop.steps.step_loop import StepLoop
from decentral.integrations.loop.watch.watcher import Watcher
from decentral.interface.resets import PeriodicPruning
from decentral.patches.checkpoint_callers import is_creating_optimizer_state
from decentral.primitives.placement import find_widest_dtype
from decentral.runtime.handover import Stateful
from decentral.runtime.transport.gpu.devices import is_capturing_graph


class GossipOptimizer(Optimizer):
    """The optimizer that `decentral.wrap` returns. It works with learning-rate schedulers and with `GradScaler`.

    It shares its parameter groups and its state with `inner`, the optimizer that you passed to `wrap`, and forwards all
    other methods to it.
    """

    # Makes GradScaler call `step` even after an overflow; otherwise neighbors would wait for this node.
    _step_supports_amp_scaling = True

    def __init__(self, inner: Optimizer, watcher: Watcher, loop: StepLoop, epochs: EpochLoop) -> None:
        self.inner = inner
        self._watcher = watcher
        self._replica = watcher.replica
        self._local = watcher.replica.local
        self.loop = loop
        self.epochs = epochs
        # Set what Optimizer.__init__ sets, except for groups and state, which are the inner optimizer's.
        hooks = {name: value for name, value in vars(find_base_optimizer(inner)).items() if "state_dict" in name}
        self.__setstate__({"defaults": inner.defaults, **hooks})

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or name == "inner":
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        return getattr(self.inner, name)

    @property
    def has_ended(self) -> bool:
        """True if the optimizer cannot take any more steps, for example after `decentral.unwrap`."""
        return self._replica.has_ended

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        return self.inner.param_groups

    @property
    def state(self) -> Any:  # type: ignore[override]
        return self.inner.state

    @property
    def is_stepping_locally(self) -> bool:
        """True while the algorithm runs a local step of the inner optimizer."""
        return self._local.is_stepping

    @property
    def local_optimizer(self) -> Optimizer | None:
        """The inner optimizer, or None if the algorithm computes the local step itself."""
        return None if self._replica.algorithm.stepping_method.replaces_optimizer else self.inner

    def steps(
        self,
        steps: int | None = None,
        *,
        start: int | None = None,
        epoch: int | None = None,
        seconds: float | None = None,
        scheduler: LRScheduler | None = None,
        every: PeriodicCalls | None = None,
    ) -> Iterator[int]:
        """Iterate over the job's steps, in place of `range(steps)`, for a number of steps or seconds.

        The loop yields the job's step number whenever this node should compute a gradient: with token methods, once per
        visit of a token. With asynchronous methods, that number is the mean over the nodes, so a fast rank runs more
        iterations, and all finish together.

        Call `step()` once per iteration. If you skip it, the node still communicates, but contributes no gradient.

        Consecutive loops continue the count: a second `steps(100)` yields 100 to 199. After
        `decentral.load_state_dict`, a script's only loop takes its remaining steps. A script with one loop per epoch
        must pass `epoch` to resume.

        Args:
            steps: the number of steps that the job takes.
            start: the number of completed steps, for a script that has loaded its own checkpoint. The first loop is
                then like `range(start, steps)`. If ranks pass different values, all resume from the newest checkpoint.
            epoch: the index of this loop's epoch, starting at 0. A resumed script may then begin at any epoch:
                completed steps are skipped, and all others are taken.
            seconds: the duration of the loop, in place of `steps`.
            scheduler: a learning-rate scheduler to keep at the job's step, whether or not the loop steps it.
            every: callbacks that evaluate, log or save, keyed by their period in job steps. At step 0 and after each
                multiple of its period, all live ranks call a callback once, with the step number. The ranks wait for
                each other there, so a callback may use `decentral.evaluate_averaged` and `decentral.state_dict`.

        Raises:
            ConfigError: if not exactly one of `steps` and `seconds` is given, `every` is combined with `seconds`,
                `start` would skip steps after training has begun, or it is unknown which steps a resumed loop means.

        Example:
            >>> for step in optimizer.steps(1000, scheduler=scheduler, every={100: evaluate}):
            ...     optimizer.zero_grad()
            ...     compute_loss(model, next(batches)).backward()
            ...     optimizer.step()
        """
        self.loop.check_arguments(steps, seconds, start, epoch, scheduler)
        call = Call(_to_int(steps), seconds, _to_int(start), _to_int(epoch))
        if every is None:
            return self.loop.iterate(call, scheduler, [self, self.inner])
        check_calls(every)
        if steps is None:
            raise ConfigError("found `every` with `seconds`; give a number of steps, or evaluate between timed loops")
        return iterate_with_calls(self.loop, every, call, scheduler, [self, self.inner])

    def microbatches(self, count: int) -> Iterator[int]:
        """Iterate over this rank's share of a step's microbatches, in place of `range(count)` in a single process.

        Call `backward()` once in each iteration. The loop clears the gradients first. When it ends, they are the sum
        over all `count` microbatches, on every rank. So divide the loss by `count`, and choose the samples by the step
        and the number, not by the rank. The batch is then the same on any number of ranks.

        It needs `tree-allreduce` or `ddp`. With `survive`, the other nodes take over the microbatches of a failed one
        within the same step, and a slow node gets fewer. A rank may get none.

        Args:
            count: the number of microbatches in a step of the whole job.

        Raises:
            ConfigError: if `count` is not a positive integer, or the method is another.

        Example:
            >>> model, optimizer = decentral.wrap(model, optimizer.inner, algorithm="tree-allreduce")
            >>> for step in optimizer.steps(10):
            ...     for number in optimizer.microbatches(4):
            ...         (model(inputs.chunk(4)[number]).sum() / 4).backward()
            ...     optimizer.step()
        """
        if not isinstance(count, Integral) or count < 1:
            raise ConfigError(f"found optimizer.microbatches({count!r}); required: their number in a step, 1 or more")
        return self._watcher.iterate_microbatches(int(count))

    def epoch(self, loader: Iterable[Any], epoch: int, *, scheduler: LRScheduler | None = None) -> Iterator[Any]:
        """Iterate over this rank's batches of one epoch, in place of a loop of `steps`.

        The loop ends when all nodes have used their batches. With a `decentral.EpochSampler`, fast nodes take more
        batches, and live nodes take over the batches of failed nodes. Any other loader holds this node's own data, and
        is read once. Call `step()` after each batch, or after several.

        `decentral.state_dict` saves the position in the data, and a rejoining script recovers it. Completed batches and
        epochs are skipped, so a script can resume at its saved epoch or at epoch 0.

        Args:
            loader: a `DataLoader` or another iterable. `set_epoch` is called on the loader, its sampler or its data
                set.
            epoch: the index of the epoch, starting at 0.
            scheduler: a learning-rate scheduler to keep at the job's step. With fewer nodes, an epoch has more steps.

        Raises:
            ConfigError: if the loader can be read only once, or `epoch` is not a non-negative integer.

        Example:
            >>> for epoch in range(2):
            ...     for batch in optimizer.epoch(inputs.chunk(4), epoch):
            ...         model(batch).sum().backward()
            ...         optimizer.step()
        """
        self.loop.check_arguments(0, None, None, epoch, scheduler)
        if epoch is None:
            raise ConfigError("found epoch=None; required: the number of the epoch, 0 or more")
        self.epochs.feed.attach(loader)
        return self.epochs.iterate(int(epoch), scheduler, [self, self.inner])

    def batches(self, loader: Iterable[Any]) -> Iterator[Any]:
        """Return an endless iterator over this rank's batches, epoch after epoch, for use in a loop of `steps`.

        It works like `epoch`, but no node waits at the end of an epoch. With their own data, fast nodes therefore run
        more epochs.

        Raises:
            ConfigError: if the loader can be read only once.

        Example:
            >>> batches = optimizer.batches(inputs.chunk(4))
            >>> for step in optimizer.steps(10):
            ...     model(next(batches)).sum().backward()
            ...     optimizer.step()
        """
        self.epochs.feed.attach(loader)
        return self.epochs.feed.iterate_endlessly()

    @property
    def progress(self) -> float:
        """The completed fraction of the loop of `steps`, from 0 to 1, for learning-rate schedules with `seconds`."""
        return self.loop.progress

    def register_state(self, **holders: Stateful) -> None:
        """Register objects whose state a rejoining node copies from a neighbor, along with the model.

        All ranks must register the same objects, before their first step. The learning-rate schedulers of a loop of
        `steps` need no registration.

        Args:
            holders: objects with `state_dict` and `load_state_dict`, whose states consist of tensors and numbers.

        Raises:
            ConfigError: if an object has no such state.

        Example:
            >>> optimizer.register_state(scaler=scaler, average=moving_average)
        """
        for name, holder in holders.items():
            check_shareable(name, holder, self._replica.state.x)
            self._replica.shared[f"registered.{name}"] = holder

    def begin_round(self) -> None:
        """Begin the next round. Call this before the loss if you compute it without calling the wrapped model."""
        self._watcher.begin()

    def _expect_pruning(self, parameters: list[Tensor], every: int, steps: int) -> None:
        """Tell the method that `SparseTraining`, which has taken `steps`, prunes these parameters periodically."""
        pruned = set(map(id, parameters))
        is_pruned = [id(parameter) in pruned for parameter in self._local.model.parameters]
        node = self._replica.node
        node.peer.resets.pruning = PeriodicPruning(is_pruned, every, node.round - node.origin - steps)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Run one round, which is the communication and the local update, with the gradients in `grad`.

        Args:
            closure: a function that computes the gradients and returns the loss. Optimizers such as LBFGS require it.

        Returns:
            The closure's result, or None.

        Raises:
            ConfigError: if the model has changed since it was wrapped, or a required closure is missing.
            LostNeighborError: if a neighbor fails or times out.
        """
        if is_capturing_graph():
            raise ConfigError(
                "found optimizer.step() in the capture of a CUDA graph, which cannot contain communication; capture "
                "the forward and backward pass, and step after each replay"
            )
        if not self.inner.state and is_creating_optimizer_state():
            self._local.step_plainly(None, None)
            return None
        if closure is None and self._local.needs_closure:
            raise ConfigError(f"{type(self.inner).__name__} evaluates the loss itself; use optimizer.step(closure)")
        if self._replica.accumulates and hasattr(self, "found_inf"):
            raise ConfigError(
                "found a GradScaler with the option `every` of ddp, which accumulates gradients that the scaler would "
                "scale several times; omit `every`, and accumulate in the loop"
            )
        loss = None
        if closure is not None:
            self._watcher.begin()
            closure = RepeatableClosure(closure, self._replica.state.x.device)
            with torch.enable_grad():
                loss = closure()
            if loss is None and self._local.needs_closure:
                raise ConfigError(f"the closure returned None; {type(self.inner).__name__} needs the loss")
        # A node of several ranks first averages their gradients, since one of its ranks may be waiting for that.
        self._watcher.gradients.finish()
        self._watcher.begin_late()  # does nothing if a forward pass has begun the round, as it usually has
        self._watcher.optimizer_steps += 1
        value = torch.tensor(loss, device="cpu") if isinstance(loss, float) else loss
        self._watcher.step(value if isinstance(value, Tensor) else None, closure, skip=self._unscale_gradients())
        self._watcher.gradients.end_step()
        return loss

    def _unscale_gradients(self) -> bool:
        """Undo GradScaler's scaling of the gradients if it has not done so; return True if they overflowed."""
        if bool(getattr(self, "found_inf", False)):
            return True
        scale: Tensor | None = getattr(self, "grad_scale", None)
        if scale is not None:
            inverse = scale.to(find_widest_dtype(scale.device)).reciprocal().float()  # in GradScaler's own precision
            for group in self.param_groups:
                for parameter in group["params"]:
                    if parameter.grad is not None:
                        parameter.grad.mul_(inverse)
        return False

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients, unless `ddp` with the option `every` is accumulating them for a later step."""
        if not self._watcher.keeps_gradients:
            self.inner.zero_grad(set_to_none)

    def state_dict(self) -> dict[str, Any]:
        """Return the inner optimizer's state. `decentral.state_dict` returns the algorithm's state."""
        return self.inner.state_dict()

    def load_state_dict(self, state_dict: Any) -> None:
        self.inner.load_state_dict(state_dict)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        if not self.has_ended:
            raise ConfigError(
                "found a parameter group added after decentral.wrap, but nodes exchange a fixed set of parameters; "
                "call decentral.unwrap(model) before the change, and wrap again afterwards"
            )
        self.inner.add_param_group(param_group)

    def __getstate__(self) -> dict[str, Any]:
        raise TypeError("a wrapped optimizer holds connections and cannot be copied or pickled; save its state_dict()")


def _to_int(number: int | None) -> int | None:
    """Convert an integer of NumPy, which could be neither saved as a plain value nor sent as JSON."""
    return None if number is None else int(number)
