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
from decentral.integrations.loop.steps.step_loop import StepLoop
from decentral.integrations.loop.watch.watcher import Watcher
from decentral.interface.double_precision import find_widest_dtype
from decentral.interface.resets import PeriodicPruning
from decentral.patches.checkpoint_callers import is_creating_optimizer_state
from decentral.runtime.handover import Stateful
from decentral.runtime.transport.gpu.devices import is_capturing_graph


class GossipOptimizer(Optimizer):
    """The optimizer that `decentral.wrap` returns; it works with schedulers and with GradScaler.

    It shares its parameter groups, its state and all further methods with `inner`, the user's optimizer.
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
        """True if the optimizer can take no further step, as after `decentral.unwrap`."""
        return self._replica.has_ended

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        return self.inner.param_groups

    @property
    def state(self) -> Any:  # type: ignore[override]
        return self.inner.state

    @property
    def is_stepping_locally(self) -> bool:
        """True while the user's optimizer takes a local step for the algorithm."""
        return self._local.is_stepping

    @property
    def local_optimizer(self) -> Optimizer | None:
        """The user's optimizer; None if the algorithm takes the local step itself."""
        return None if self._replica.algorithm.stepping_method.replaces_optimizer else self.inner

    def steps(
        self,
        steps: int | None = None,
        *,
        start: int | None = None,
        seconds: float | None = None,
        scheduler: LRScheduler | None = None,
        every: PeriodicCalls | None = None,
    ) -> Iterator[int]:
        """Yield the job's step whenever this node owes a gradient, until the job has spent a budget.

        With most methods this is `range(steps)`. With token methods a node has an iteration for each visit. With
        asynchronous ones the step is that of the mean node: a fast rank has more iterations, and all end together.

        Each iteration calls `step()` once. One that does not, as after a bad minibatch, is a step in which this node
        communicates, but has no gradient of its own.

        Calls follow each other: the second `steps(100)` yields 100 to 199. Steps that are done are skipped, after
        `decentral.load_state_dict` and in a script that comes back, so that a script can always run from its top.

        Args:
            steps: number of the job's steps.
            start: number of steps that are done, for a script that has loaded a checkpoint of its own. The first loop
                is then like `range(start, steps)`. If ranks differ in it, all go on from the newest checkpoint.
            seconds: duration, in place of `steps`.
            scheduler: is kept at the job's step, whether the loop steps it or not.
            every: functions that evaluate, log or save, by their period in the job's steps. At step 0 and after each
                further multiple of its period, all living ranks call a function once, with that step. They wait for
                each other there, and may use `decentral.evaluate_averaged` and `decentral.state_dict`.

        Raises:
            ConfigError: not exactly one budget is given, `every` comes with `seconds`, or `start` would skip steps
                after training has begun.

        Example:
            >>> for step in optimizer.steps(1000, scheduler=scheduler, every={100: evaluate}):
            ...     optimizer.zero_grad()
            ...     compute_loss(model, next(batches)).backward()
            ...     optimizer.step()
        """
        self.loop.check_arguments(steps, seconds, start, scheduler)
        steps = None if steps is None else int(steps)
        start = None if start is None else int(start)
        if every is None:
            return self.loop.iterate(steps, seconds, start, scheduler, [self, self.inner])
        check_calls(every)
        if steps is None:
            raise ConfigError("found `every` with `seconds`; give a number of steps, or evaluate between timed loops")
        return iterate_with_calls(self.loop, every, steps, start, scheduler, [self, self.inner])

    def epoch(self, loader: Iterable[Any], epoch: int, *, scheduler: LRScheduler | None = None) -> Iterator[Any]:
        """Yield this rank's batches of an epoch, until all nodes have used theirs; in place of a loop of `steps`.

        With a `decentral.EpochSampler`, fast nodes take more batches, and the living take those of the dead. Any other
        loader has this node's own data, and is read once. Call `step()` after each batch, or after several.

        The position in the data is part of `decentral.state_dict`, and a script that comes back finds it too. Batches
        and epochs that are done are skipped, so that a script can always run from its top.

        Args:
            loader: a `DataLoader`, or another iterable. `set_epoch` of it, its sampler or its data set is called.
            epoch: the number of the epoch, from 0.
            scheduler: is kept at the job's step. With fewer nodes, an epoch has more steps.

        Raises:
            ConfigError: the loader can be read only once, or the number is no whole one.

        Example:
            >>> for epoch in range(2):
            ...     for batch in optimizer.epoch(inputs.chunk(4), epoch):
            ...         model(batch).sum().backward()
            ...         optimizer.step()
        """
        self.loop.check_arguments(0, None, None, scheduler)
        if not isinstance(epoch, Integral) or int(epoch) < 0:
            raise ConfigError(f"found epoch={epoch!r}; required: the number of the epoch, 0 or more")
        self.epochs.feed.attach(loader)
        return self.epochs.iterate(int(epoch), scheduler, [self, self.inner])

    def batches(self, loader: Iterable[Any]) -> Iterator[Any]:
        """Return an endless iterator over this rank's batches, epoch after epoch, for a loop of `steps`.

        The batches and the position are those of `epoch`. But no node waits at the end of an epoch, so with data of
        their own, fast nodes go through more epochs than slow ones.

        Raises:
            ConfigError: the loader can be read only once.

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
        """The part of the budget of `steps` that the job has spent, from 0 to 1; for schedules by `seconds`."""
        return self.loop.progress

    def register_state(self, **holders: Stateful) -> None:
        """Let a script that comes back take the state of these objects from a neighbor, as it takes the model.

        All ranks register the same, before their first step. Schedulers of a loop of `steps` need no registration.

        Args:
            holders: objects with `state_dict` and `load_state_dict`, whose states consist of tensors and numbers.

        Raises:
            ConfigError: an object has no such state.

        Example:
            >>> optimizer.register_state(scaler=scaler, average=moving_average)
        """
        for name, holder in holders.items():
            check_shareable(name, holder, self._replica.state.x)
            self._replica.shared[f"registered.{name}"] = holder

    def begin_round(self) -> None:
        """Begin the next round now; needed if the loss is computed without calling the wrapped model itself."""
        self._watcher.begin()

    def _expect_pruning(self, parameters: list[Tensor], every: int, steps: int) -> None:
        """Tell the method that `SparseTraining`, which has taken `steps`, prunes these parameters periodically."""
        pruned = set(map(id, parameters))
        is_pruned = [id(parameter) in pruned for parameter in self._local.model.parameters]
        node = self._replica.node
        node.peer.resets.pruning = PeriodicPruning(is_pruned, every, node.round - node.origin - steps)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Run one round with the gradients in the parameters' `grad`: gossip and the local step.

        Args:
            closure: computes the gradients and returns the loss; required by optimizers such as LBFGS.

        Returns:
            The closure's result, or None.

        Raises:
            ConfigError: the model changed since it was wrapped, or a required closure is missing.
            LostNeighborError: a neighbor failed or timed out.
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
                "found a GradScaler with every of ddp, whose steps add up gradients that it would scale several times; "
                "leave every out, and accumulate in the loop"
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
        """Clear the gradients, unless they await a later step (`every` of ddp)."""
        if not self._watcher.keeps_gradients:
            self.inner.zero_grad(set_to_none)

    def state_dict(self) -> dict[str, Any]:
        """Return the user's optimizer's state; `decentral.state_dict` returns the algorithm's."""
        return self.inner.state_dict()

    def load_state_dict(self, state_dict: Any) -> None:
        self.inner.load_state_dict(state_dict)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        if not self.has_ended:
            raise ConfigError(
                "found a parameter group added after decentral.wrap, which fixes the vector that nodes exchange; call "
                "decentral.unwrap(model) before, and wrap again afterwards"
            )
        self.inner.add_param_group(param_group)

    def __getstate__(self) -> dict[str, Any]:
        raise TypeError("a wrapped optimizer holds connections and cannot be copied or pickled; save its state_dict()")
