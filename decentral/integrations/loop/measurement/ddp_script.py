"""Runs a script that builds its own DistributedDataParallel (DDP) as `decentral compare` asks, and times its steps.

`site/sitecustomize.py` sends the calls of all DDP models here. Each gets its communication hook in its first forward
pass: the script's own, the tree all-reduce, or none. The first model that trains is timed. A step ends where a forward
pass follows one whose gradients DDP has averaged.
"""

import atexit
import json
from datetime import timedelta
from itertools import groupby
from math import nan
from socket import gethostname
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet, ref

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from decentral.compression.trees.bit_choice import AUTO
from decentral.errors import ConfigError
from decentral.integrations.loop.api import stats
from decentral.integrations.loop.arguments.overrides import Overrides
from decentral.integrations.loop.arguments.settings import resolve_plain_method
from decentral.integrations.loop.job import get_session, get_step_log, has_session
from decentral.integrations.loop.measurement.step_log import StepLog
from decentral.integrations.mistakes import install_hook
from decentral.integrations.tree_hook import TreeState, tree_hook
from decentral.patches.ddp_calls import get_default_store, register_hook_now
from decentral.runtime.trees.meter import REPORTED_STEPS

_ARRIVAL = timedelta(minutes=2)


class _Hook(NamedTuple):
    state: Any
    function: Any


class _Ranks:
    """The ranks of torch's default process group, once all have shown that `decentral compare` has started them."""

    def __init__(self) -> None:
        self.rank = dist.get_rank()
        self.size = dist.get_world_size()
        self.is_first = self.rank == 0
        self._store = dist.PrefixStore("decentral/compare", get_default_store())  # type: ignore[attr-defined]
        keys = [f"host/{rank}" for rank in range(self.size)]
        self._store.set(keys[self.rank], gethostname())
        try:
            self._store.wait(keys, _ARRIVAL)
        except RuntimeError as error:
            raise ConfigError(
                "found ranks that `decentral compare` has not started, or that do not train; run it on every host, or "
                "let the launcher pass on PYTHONPATH and DECENTRAL_MEASUREMENT"
            ) from error
        self._hosts = [self._store.get(key) for key in keys]

    def broadcast_text(self, key: str, text: str) -> str:
        """Return the text of rank 0."""
        if self.is_first:
            self._store.set(key, json.dumps(text))
        return str(json.loads(self._store.get(key)))

    def count_ranks_per_host(self, group: Any) -> int | None:
        """Return how many consecutive ranks of a group each of several hosts has; None unless that is 2 or more."""
        hosts = [self._hosts[rank] for rank in dist.get_process_group_ranks(group)]
        first, *others = (len([*ranks]) for _, ranks in groupby(hosts))
        return first if first > 1 and {*others} == {first} else None


class _Timer:
    """Ends the steps of one model in the log.

    Args:
        state: of the model's tree all-reduce, if it has one.
        advises: whether the run ends with the measurements of that state, in place of the times of its steps.
    """

    def __init__(self, ddp: DistributedDataParallel, log: StepLog, state: TreeState | None, *, advises: bool) -> None:
        self.model = ref(ddp)
        self._log = log
        self._state = state
        self._advises = advises
        self._is_averaging = False  # in the backward pass that follows the latest forward pass
        self._steps = 0
        trained = [parameter for parameter in ddp.parameters() if parameter.requires_grad]
        self._device = trained[0].device
        ranks = ddp.process_group.size()
        self._is_on_subgroup = ranks < dist.get_world_size()
        self._ring_bytes = 2 * (ranks - 1) * sum(parameter.nbytes for parameter in trained) // ranks

    def see_forward(self, *, will_average: bool) -> None:
        if self._is_averaging:
            try:
                self._end_step()
            except SystemExit:
                dist.barrier()  # or a rank would miss the last messages, or the store, of one that has left
                raise
        self._is_averaging = will_average

    def _end_step(self) -> None:
        self._steps += 1
        if self._state is None:
            self._log.end_step(nan, self._steps * self._ring_bytes, self._device)
            return
        found = stats(self._state)
        if not self._advises:
            self._log.end_step(found["waited_s"], int(found["bytes_sent"]), self._device)
            return
        if "ratio" in found:
            settings = {"ranks_per_node": self._state.ranks_per_node, "is_on_subgroup": self._is_on_subgroup}
            self._log.advise(found["bits"], found["ratio"], found["speedup"], **settings)
        if found["steps"] >= REPORTED_STEPS:
            self._log.stop(self._steps)


class DDPScript:
    """Follows all DDP models of this process."""

    def __init__(self) -> None:
        self._held = WeakKeyDictionary[DistributedDataParallel, _Hook]()
        self._prepared = WeakSet[DistributedDataParallel]()
        self._job: tuple[_Ranks, Overrides] | None = None
        self._timer: _Timer | None = None

    def hold_hook(self, ddp: DistributedDataParallel, state: Any, hook: Any) -> bool:
        """Keep a script's hook until the first forward pass; return whether it is kept."""
        if _is_of_wrap(ddp) or ddp in self._prepared:
            return False
        self._held[ddp] = _Hook(state, hook)
        return True

    def see_forward(self, ddp: DistributedDataParallel) -> None:
        """Prepare a new model, and end the last step of the timed one."""
        if _is_of_wrap(ddp) or not torch.is_grad_enabled():  # a single rank may evaluate
            return
        if ddp not in self._prepared:
            self._prepared.add(ddp)
            self._prepare(ddp, self._held.pop(ddp, None))
        if self._timer is not None and self._timer.model() is ddp:
            self._timer.see_forward(will_average=ddp.require_backward_grad_sync)

    def _prepare(self, ddp: DistributedDataParallel, own: _Hook | None) -> None:
        hook = own
        if not (has_session() and get_session().has_wrapped):  # otherwise the variants are for `wrap`
            hook = self._apply_variant(ddp, own)
        if hook is not None:
            register_hook_now(ddp, *hook)

    def _apply_variant(self, ddp: DistributedDataParallel, own: _Hook | None) -> _Hook | None:
        """Return the hook that a model gets, and begin to time the first model."""
        install_hook()
        is_first = self._job is None
        if self._job is None:
            ranks = _Ranks()
            self._job = (ranks, Overrides.of_job(ranks))
        ranks, overrides = self._job
        measurement = overrides.measurement
        if measurement is None:
            return own
        if ranks.size == 1:
            raise ConfigError("found DDP on one rank, which sends nothing; start the script on all your ranks")
        advises = is_first and measurement.may_advise and _find_state(own) is None
        ranks_per_node = ranks.count_ranks_per_host(ddp.process_group)
        hook = _choose_hook(overrides, own, ddp.process_group, ranks_per_node, advises=advises)
        log = None
        if is_first:
            log = get_step_log() if has_session() else StepLog.open(ranks, measurement)
        if log is not None:
            atexit.register(log.close)
            backend = dist.get_backend(ddp.process_group)
            log.describe(_describe(hook), lambda: [backend], has_own_ddp=True)
            self._timer = _Timer(ddp, log, _find_state(hook), advises=advises)
        return hook


def _is_of_wrap(ddp: DistributedDataParallel) -> bool:
    return type(ddp.module).__module__.startswith("decentral.integrations.")


def _find_state(hook: _Hook | None) -> TreeState | None:
    return hook.state if hook is not None and isinstance(hook.state, TreeState) else None


def _choose_hook(
    overrides: Overrides, own: _Hook | None, group: Any, ranks_per_node: int | None, *, advises: bool
) -> _Hook | None:
    """Return the hook of a variant. What it leaves open about a `TreeState` stays as the script has it."""
    _check_variant(overrides)
    state = _find_state(own)
    method = None if overrides.algorithm is None else resolve_plain_method(overrides.algorithm, None)
    if method is None and not advises and (state is None or overrides.topology is None):
        return own
    if state is not None:
        state._unused.dismiss()
    if method is not None and not method.options.method.sums_along_trees:
        return None
    like = state or _Settings("complete", AUTO, ranks_per_node)
    topology = like.topology if overrides.topology is None else overrides.topology
    bits = like.bits if method is None else method.options.bits
    return _Hook(TreeState(topology, bits, ranks_per_node=like.ranks_per_node, process_group=group), tree_hook)


class _Settings(NamedTuple):
    topology: Any
    bits: Any
    ranks_per_node: int | None


def _check_variant(overrides: Overrides) -> None:
    """Raise ConfigError unless a communication hook is all that a variant needs."""
    if overrides.rate is not None or overrides.rate_factor != 1:
        found = "a learning rate to try"
    elif overrides.is_emulated:
        found = "an emulated network"
    elif overrides.algorithm is None:
        return
    else:
        method = resolve_plain_method(overrides.algorithm, None)
        if method is not None and method.options is not None and method.options.model_fields_set <= {"name", "bits"}:
            return
        found = f"the variant {json.dumps(overrides.algorithm)}"
    raise ConfigError(
        f"found {found} for a script that builds its own DDP; required: the variants `ddp`, or `tree-allreduce` with "
        "`bits`, on the real network; for others, let the script call decentral.wrap"
    )


def _describe(hook: _Hook | None) -> str:
    if (state := _find_state(hook)) is not None:
        return f"tree_hook(bits={state.bits})"
    return "DDP()" if hook is None else f"DDP(hook={getattr(hook.function, '__name__', 'custom')})"


SCRIPT = DDPScript()
